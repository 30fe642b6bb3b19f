---
# Makes each machine of allhands_coordinators a coordinator that is none, such as those that `allhands recover` has dropped.
- name: Look, and stop before anything changes
  ansible.builtin.import_playbook: look.yml
  vars:
    _allhands_replaces: true

- name: Add the missing coordinators
  hosts: allhands_coordinators:allhands_workers
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Give them numbers
      ansible.builtin.import_role:
        name: coordinator
        tasks_from: number
      delegate_to: localhost
      run_once: true
      become: false

    # A dry run has not written the numbers down.
    - name: Start and add them
      ansible.builtin.import_role:
        name: coordinator
        tasks_from: add
      when: not ansible_check_mode

- name: Tell everybody, and install the missing workers
  ansible.builtin.import_playbook: site.yml
  when: not ansible_check_mode
