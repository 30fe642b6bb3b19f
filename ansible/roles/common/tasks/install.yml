---
- name: Install the release
  ansible.builtin.unarchive:
    src: "{{ _allhands_machine_archive }}"
    dest: /
    owner: root
    group: root
    extra_opts: [--no-overwrite-dir]
  when:
    - allhands_install and _allhands_roles | length > 0
    - lookup('pipe', _allhands_unpack ~ ' && ' ~ _allhands_sums) not in _allhands_look.stdout
  vars:
    _allhands_unpack: >-
      {% if _allhands_machine_archive == allhands_archive %}cd {{ _allhands_release | quote }}
      {% else %}d=$(mktemp -d) && trap 'rm -rf "$d"' EXIT && tar -C "$d" -xzf {{ _allhands_machine_archive | quote }} && cd "$d"{% endif %}

- name: Make the users that the release asks for
  ansible.builtin.command:
    argv: [systemd-sysusers, allhands.conf]
  register: _allhands_users
  changed_when: "'Creating' in _allhands_users.stderr"
  when: _allhands_roles | length > 0

- name: Make room for configuration
  ansible.builtin.file:
    path: /etc/allhands
    state: directory
    owner: root
    group: root
    mode: '0755'
  when: _allhands_roles | length > 0

# A higher limit stays, and a container cannot change it.
- name: Let UDP sockets have the buffers that the daemons ask for
  ansible.builtin.shell: |
    set -e
    for name in rmem_max wmem_max; do
      limit=/proc/sys/net/core/$name
      if [ -w $limit ] && [ "$(cat $limit)" -lt 4194304 ] && echo 4194304 >$limit; then
        mkdir -p /etc/sysctl.d
        echo "net.core.$name = 4194304" >>/etc/sysctl.d/60-allhands.conf
        echo $name
      fi
    done
  register: _allhands_buffers
  changed_when: _allhands_buffers.stdout | length > 0
  when: _allhands_roles | length > 0

- name: Hand out identities
  ansible.builtin.import_tasks: identities.yml
