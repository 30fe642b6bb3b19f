---
# What coordinator and worker share. The users stay, so that nobody else comes to own what tasks have written elsewhere.
- name: Remove the release
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /usr/bin/allhands
    - /usr/lib/systemd/system/allhands-coordinator.service
    - /usr/lib/systemd/system/allhands-worker.service
    - /usr/lib/sysusers.d/allhands.conf
    - /usr/share/allhands
    - /usr/share/doc/allhands
    - /usr/share/bash-completion/completions/allhands
    - /usr/share/zsh/vendor-completions/_allhands
    - /usr/share/fish/vendor_completions.d/allhands.fish
  when: allhands_install

- name: Remove configuration, identities and data
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: [/etc/allhands, /etc/sysctl.d/60-allhands.conf, /var/lib/allhands]

- name: Have systemd forget the services
  ansible.builtin.systemd_service:
    daemon_reload: true

- name: Close the ports
  ansible.builtin.include_tasks: firewall.yml
  loop: ["{{ _allhands_coordinator_ports }}", "{{ allhands_data_port }}"]
  loop_control:
    loop_var: _allhands_ports
  vars:
    _allhands_opens: false
