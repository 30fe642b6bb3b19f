---
# Who was started again a moment ago may not be there yet.
- name: Wait until the cluster goes on without this machine
  ansible.builtin.command:
    argv: "{{ [_allhands_command, 'safe-to-stop', '--cluster', allhands_dir] + _allhands_here }}"
  delegate_to: localhost
  become: false
  register: _allhands_safe
  until: _allhands_safe.rc == 0
  retries: "{{ (allhands_join_timeout | int / 3) | round(0, 'ceil') | int }}"
  delay: 1
  changed_when: false
  check_mode: false
  vars:
    # The worker of a new machine is yet to be installed, and the cluster does not know its name.
    _allhands_named: "{{ (_allhands_status.stdout | from_json).workers | map(attribute='name') }}"
    _allhands_here: >-
      {{ (['coordinator-' ~ _allhands_id] if inventory_hostname in groups['allhands_coordinators'] else [])
         + ([allhands_name] if _allhands_has_worker and allhands_state == 'present' and allhands_name in _allhands_named else []) }}
  when: _allhands_here | length > 0
