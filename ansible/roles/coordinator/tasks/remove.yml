---
# Of a coordinator that was replaced or dropped. Left there, it would start with its machine, and its directory would be in the way of a later one.
- name: Ask the cluster who its coordinators are
  ansible.builtin.command:
    argv: ["{{ _allhands_command }}", status, --json, --cluster, "{{ allhands_dir }}"]
  delegate_to: localhost
  become: false
  register: _allhands_status
  changed_when: false

# The cluster's own word: with --limit, say, it may still count on this one.
- name: Remove it if all that the cluster has are in the inventory
  when: (_allhands_status.stdout | from_json).coordinators | map(attribute='id') | map('string') | reject('in', _allhands_numbers) | length == 0
  block:
    - name: Stop the coordinator, now and with the machine
      ansible.builtin.systemd_service:
        name: allhands-coordinator
        enabled: false
        state: stopped

    - name: Close the coordinator's ports
      ansible.builtin.import_role:
        name: common
        tasks_from: firewall
      vars:
        _allhands_ports: "{{ _allhands_coordinator_ports }}"
        _allhands_opens: false

    # The identity last: it tells the next run that something is left.
    - name: Remove the coordinator's data, configuration and identity
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop:
        - /var/lib/allhands/coordinator
        - /etc/allhands/coordinator.toml
        - /etc/allhands/coordinator
