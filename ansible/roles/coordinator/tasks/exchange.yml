---
# The newest coordinator runs, and waits to be let in.
- name: Ask the cluster who its coordinators are
  ansible.builtin.command:
    argv: ["{{ _allhands_command }}", status, --json, --cluster, "{{ allhands_dir }}"]
  delegate_to: localhost
  become: false
  register: _allhands_status
  changed_when: false

- name: Have the newest one take the place of the one that is gone
  ansible.builtin.command:
    argv: ["{{ _allhands_command }}", member, replace, "{{ item }}", "{{ _allhands_members | split(',') | last }}", --cluster, "{{ allhands_dir }}",
           --patience, "{{ allhands_join_timeout }}"]
  loop: "{{ (_allhands_status.stdout | from_json).coordinators | map(attribute='id') }}"
  # Not one that somebody has added without the playbooks.
  when: _allhands_order[item - 1] | default('') == '-'
  delegate_to: localhost
  become: false
  changed_when: true
