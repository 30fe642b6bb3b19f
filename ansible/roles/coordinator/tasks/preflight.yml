---
- name: Check that the coordinator's ports are free
  ansible.builtin.assert:
    that: _allhands_others | length == 0
    fail_msg: >-
      UDP port {{ _allhands_coordinator_ports | replace('-', ' or ') }} of {{ inventory_hostname }} is in use by {{ _allhands_who }}: end that,
      or set allhands_port to another port, which must be free like the one after it.
    quiet: true
  vars:
    _allhands_listeners: "{{ _allhands_look.stdout_lines | select('search', ':(' ~ _allhands_coordinator_ports | replace('-', '|') ~ ') ') }}"
    _allhands_others: "{{ _allhands_listeners | reject('search', '\"allhands\"') }}"
    _allhands_who: "{{ _allhands_others | join | regex_search('\"([^\"]+)\"', '\\1') | default(['the system'], true) | first }}"
