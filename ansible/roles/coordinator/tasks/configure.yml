---
- name: Configure the coordinator
  ansible.builtin.template:
    src: coordinator.toml.j2
    dest: /etc/allhands/coordinator.toml
    owner: root
    group: root
    mode: '0644'
    # 2 means that a key or a value is not understood. Without an identity it ends in any case.
    validate: /bin/sh -c '/usr/bin/allhands coordinator --identity /dev/null --config %s; test $? -ne 2'
  register: _allhands_file
  changed_when: _allhands_file is changed or 'stale coordinator' in _allhands_look.stdout_lines
  notify: The coordinator's configuration has changed

- name: Open the coordinator's ports
  ansible.builtin.import_role:
    name: common
    tasks_from: firewall
  vars:
    _allhands_ports: "{{ _allhands_coordinator_ports }}"
    _allhands_opens: true

- name: Start the coordinator, now and with the machine
  ansible.builtin.systemd_service:
    name: allhands-coordinator
    daemon_reload: true
    enabled: true
    state: started
  register: _allhands_coordinator_started
