---
- name: Check that the worker's port is free
  ansible.builtin.assert:
    that: _allhands_others | length == 0
    fail_msg: >-
      UDP port {{ allhands_data_port }} of {{ inventory_hostname }} is in use by {{ _allhands_who }}: end that, or set allhands_data_port to another port.
    quiet: true
  vars:
    _allhands_listeners: "{{ _allhands_look.stdout_lines | select('search', ':' ~ allhands_data_port ~ ' ') }}"
    _allhands_others: "{{ _allhands_listeners | reject('search', '\"allhands\"') }}"
    _allhands_who: "{{ _allhands_others | join | regex_search('\"([^\"]+)\"', '\\1') | default(['the system'], true) | first }}"
