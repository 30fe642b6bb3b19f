---
- name: Configure the worker
  ansible.builtin.template:
    src: worker.toml.j2
    dest: /etc/allhands/worker.toml
    owner: root
    group: root
    # The variables of tasks may be secret.
    mode: '0600'
    # 2 means that a key or a value is not understood. Without an identity it ends in any case.
    validate: /bin/sh -c '/usr/bin/allhands worker --identity /dev/null --config %s; test $? -ne 2'
  register: _allhands_file
  changed_when: _allhands_file is changed or 'stale worker' in _allhands_look.stdout_lines
  notify: Restart the worker

- name: Open the worker's port
  ansible.builtin.import_role:
    name: common
    tasks_from: firewall
  vars:
    _allhands_ports: "{{ allhands_data_port }}"
    _allhands_opens: true

- name: Start the worker, now and with the machine
  ansible.builtin.systemd_service:
    name: allhands-worker
    daemon_reload: true
    enabled: true
    state: started
    no_block: true
  register: _allhands_worker_started
