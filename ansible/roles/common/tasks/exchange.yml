---
# Writes down which machine is which coordinator when the inventory has another one in the place of one.
- name: Check that one comes and one goes
  ansible.builtin.assert:
    that:
      - _allhands_come | length == _allhands_gone | length
      - _allhands_come | length <= 1
      - groups['allhands_coordinators'] | length > 1
    fail_msg: >-
      The coordinators are {{ _allhands_coordinators | join(', ') }}: put one other machine in the place of one of them in allhands_coordinators, where there
      are three or five. After `allhands recover`, run add_coordinators.yml instead.
    quiet: true

- name: Write down who is which coordinator from now on
  ansible.builtin.copy:
    content: |
      {% for host in _allhands_order %}
      {{ '-' if host in _allhands_gone else host }}
      {% endfor %}
      {{ _allhands_come[0] }}
    dest: "{{ _allhands_order_file }}"
    mode: '0600'
  delegate_to: localhost
  run_once: true
  become: false
  when: _allhands_come | length > 0

- name: Have the newest one in a group of its own
  ansible.builtin.group_by:
    key: allhands_{{ 'newest' if inventory_hostname == _allhands_coordinators | last else 'others' }}
  changed_when: false
  when: not ansible_check_mode
