---
# Gives an unused number to each machine of allhands_coordinators that is not a coordinator of the cluster.
- name: Ask the cluster who its coordinators are
  ansible.builtin.command:
    argv: ["{{ allhands_command | default(allhands_dir ~ '/allhands') }}", status, --json, --cluster, "{{ allhands_dir }}"]
  register: _allhands_before
  changed_when: false
  failed_when: false
  check_mode: false

- name: Check that it answers
  ansible.builtin.assert:
    that: _allhands_before.rc == 0
    fail_msg: >-
      The cluster in {{ allhands_dir }} does not answer: start a majority of its coordinators. If those are lost for good, run `allhands recover`
      on a survivor, and start that one. ({{ _allhands_before.stderr | default(_allhands_before.msg, true) | trim }})
    quiet: true

- name: Check that the inventory has all of them
  ansible.builtin.assert:
    that: _allhands_kept is subset(groups['allhands_coordinators'])
    fail_msg: >-
      The cluster has the coordinators {{ _allhands_kept_ids | zip(_allhands_kept) | map('join', '=') | join(', ') }}, and this playbook removes none:
      name all of them in allhands_coordinators, or run replace_coordinator.yml. Line N of {{ _allhands_order_file }} must name the machine of coordinator N.
    quiet: true

- name: Write down who is which coordinator from now on
  ansible.builtin.copy:
    content: |
      {% for host in _allhands_order %}
      {{ host if loop.index in _allhands_kept_ids else '-' }}
      {% endfor %}
      {% for host in groups['allhands_coordinators'] if host not in _allhands_kept %}
      {{ host }}
      {% endfor %}
    dest: "{{ _allhands_order_file }}"
    mode: '0600'
