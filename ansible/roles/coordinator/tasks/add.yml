---
# Starts the coordinators to which number.yml has given a number, and adds them to the cluster.
- name: Issue their identities
  ansible.builtin.import_role:
    name: common
    tasks_from: controller
  delegate_to: localhost
  run_once: true
  become: false

- name: Clear away a coordinator that the cluster has dropped
  ansible.builtin.import_tasks: remove.yml
  when:
    - inventory_hostname not in _allhands_kept
    - "'/etc/allhands/coordinator/' in _allhands_look.stdout"

- name: Start a new coordinator
  when: inventory_hostname in groups['allhands_coordinators'] | difference(_allhands_kept)
  block:
    - name: Install the release
      ansible.builtin.import_role:
        name: common
        tasks_from: install

    - name: Configure and start it
      ansible.builtin.import_tasks: configure.yml

- name: Add one after the other
  ansible.builtin.command:
    argv: ["{{ _allhands_command }}", member, add, "{{ item }}", --cluster, "{{ allhands_dir }}", --patience, "{{ allhands_join_timeout }}"]
  loop: "{{ _allhands_members | split(',') }}"
  # This includes the newest member, which an interrupted run may have left without a vote.
  when: item | split('=') | first | int >= _allhands_kept_ids | max
  changed_when: item | split('=') | first | int not in _allhands_kept_ids
  delegate_to: localhost
  run_once: true
  become: false
