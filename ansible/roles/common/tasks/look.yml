---
# One question instead of seven, each of which would be a journey. The first line says by how many seconds the machine's clock is ahead of the
# controller's; then come those who listen on UDP, the release, the authority of the cluster that it belongs to, the keys that it has, the
# daemons that are older than their files, as after a run that ended before it could restart them, and the firewalls that are active.
- name: Look at its clock, its ports, its firewall and what it has of allhands
  ansible.builtin.shell:
    cmd: |
      echo $(($(date +%s) - {{ now().strftime('%s') }}))
      ss --no-header --udp --listening --numeric --processes
      cd / && {{ _allhands_sums }}
      cksum /etc/allhands/*/ca.pem
      sha256sum /etc/allhands/*/key.pem
      for role in coordinator worker; do
          systemctl --quiet is-active allhands-$role || continue
          started=$(TZ=UTC systemctl show --property=ExecMainStartTimestamp --value allhands-$role)
          [ "$(stat --format=%Y /etc/allhands/$role.toml)" -gt "$(date --date="$started" +%s)" ] && echo "stale $role"
      done
      case $(ufw status) in 'Status: active'*) echo ufw ;; esac
      firewall-cmd --quiet --state && echo firewalld
  register: _allhands_look
  changed_when: false
  failed_when: false
  check_mode: false
