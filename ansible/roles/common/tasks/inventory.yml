---
# What can be wrong before any machine is asked.
- name: Check that the inventory has coordinators
  ansible.builtin.assert:
    that: groups['allhands_coordinators'] | default([]) | length in [1, 3, 5]
    fail_msg: >-
      A cluster has 1, 3 or 5 coordinators, and the group allhands_coordinators of the inventory has
      {{ groups['allhands_coordinators'] | default([]) | length }}: add or remove some.
    quiet: true

- name: Check that the inventory has workers
  ansible.builtin.assert:
    that: groups['allhands_workers'] | default([]) | length > 0
    fail_msg: "The group allhands_workers of the inventory is empty: name the machines that are to run tasks."
    quiet: true

- name: Check that each worker has a name of its own
  ansible.builtin.assert:
    that: _allhands_identities | unique | length == _allhands_identities | length
    fail_msg: "Two workers differ in signs only that no certificate keeps apart: rename one of {{ groups['allhands_workers'] | join(', ') }}."
    quiet: true

- name: Check that the coordinators are those of this cluster
  ansible.builtin.assert:
    that: _allhands_replaces | default(false) or _allhands_coordinators | sort == groups['allhands_coordinators'] | sort
    fail_msg: >-
      The coordinators of the cluster in {{ allhands_dir }} are {{ _allhands_coordinators | join(', ') }}: name these in allhands_coordinators,
      run replace_coordinator.yml to have another machine in the place of one, run add_coordinators.yml to have more of them
      or after `allhands recover`, or set allhands_dir to another directory for another cluster.
    quiet: true

- name: Look up the coordinators from here, as programs will
  ansible.builtin.command:
    argv: "{{ [ansible_playbook_python, '-c', 'import socket, sys; [socket.getaddrinfo(name, None) for name in sys.argv[1:]]'] + _allhands_names }}"
  vars:
    _allhands_names: "{{ _allhands_at | split(',') | map('regex_replace', ':[^:]*$', '') | map('regex_replace', '[][]', '') }}"
  register: _allhands_known
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that this machine knows where they are
  ansible.builtin.assert:
    that: _allhands_known.rc == 0
    fail_msg: >-
      This machine does not know all coordinators by name, and so programs would not find them: set ansible_host or allhands_address of each to what
      everybody reaches it by. They are {{ _allhands_at }}. ({{ _allhands_known.stderr_lines | last | default('') }})
    quiet: true

- name: Check that there is a release to install
  ansible.builtin.assert:
    that: not allhands_install or allhands_archive is file
    fail_msg: >-
      There is no release at {{ allhands_archive | default('target/dist', true) }}: make one with `just dist`,
      or set allhands_archive to the path of allhands-VERSION-ARCH.tar.gz.
    quiet: true
