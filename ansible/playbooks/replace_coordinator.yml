---
# Another machine in the place of a coordinator that is lost, or is to go, while jobs run: as allhands_coordinators has it by now.
- name: Look, and stop before anything changes
  ansible.builtin.import_playbook: look.yml
  vars:
    _allhands_replaces: true

- name: See who comes and who goes
  hosts: allhands_coordinators
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Write it down
      ansible.builtin.import_role:
        name: common
        tasks_from: exchange

- name: Have the new coordinator
  hosts: allhands_newest
  gather_facts: false
  become: true
  tasks:
    - name: Install the release
      ansible.builtin.import_role:
        name: common
        tasks_from: configure

    - name: Start it
      ansible.builtin.import_role:
        name: coordinator
        tasks_from: configure

    - name: Have it take the place of the old one
      ansible.builtin.import_role:
        name: coordinator
        tasks_from: exchange

# The others learn where it is for their next start. A dry run has not written that down.
- name: Tell everybody
  ansible.builtin.import_playbook: upgrade.yml
  when: not ansible_check_mode

- name: Clear away the old coordinator, where its machine stays as a worker
  hosts: allhands_workers:!allhands_coordinators
  gather_facts: false
  become: true
  tasks:
    - name: Remove it
      ansible.builtin.include_role:
        name: coordinator
        tasks_from: remove
      # In this order: a dry run has skipped the last look.
      when:
        - not ansible_check_mode
        - "'/etc/allhands/coordinator/' in _allhands_look.stdout"
