---
- name: Check that it can be reached
  ansible.builtin.import_tasks: reached.yml

- name: Check that the release runs there
  ansible.builtin.assert:
    that:
      - ansible_facts['system'] == 'Linux'
      - ansible_facts['architecture'] in ['x86_64', 'aarch64']
      - ansible_facts['service_mgr'] == 'systemd'
    fail_msg: >-
      {{ inventory_hostname }} is {{ ansible_facts['system'] }} on {{ ansible_facts['architecture'] }} with {{ ansible_facts['service_mgr'] }},
      and the release is for Linux on x86_64 or aarch64 with systemd: take this machine out of the inventory.
    quiet: true

# An archive whose name has no processor is for that of the controller.
- name: Check that there is a release for its processor
  ansible.builtin.assert:
    that:
      - _allhands_machine_archive is file
      - ansible_facts['architecture'] == _allhands_own_arch or ansible_facts['architecture'] in _allhands_machine_archive | basename
    fail_msg: >-
      There is no release for {{ ansible_facts['architecture'] }}, the processor of {{ inventory_hostname }}, beside {{ allhands_archive }}: make one with
      `just dist --arch {{ ansible_facts['architecture'] }}`.
    quiet: true
  when: allhands_install

- name: Look at it
  ansible.builtin.import_tasks: look.yml

- name: Check that it belongs to no other cluster
  ansible.builtin.assert:
    that: _allhands_look.stdout_lines | select('search', ' /etc/allhands/.*/ca.pem$') | reject('match', _allhands_authority) | length == 0
    fail_msg: >-
      {{ inventory_hostname }} belongs to another cluster than the one in {{ allhands_dir }}: take it out of the inventory, or name the directory of that
      cluster in allhands_dir. If that cluster is gone, remove /etc/allhands and /var/lib/allhands there.
    quiet: true
  vars:
    _allhands_own: "{{ allhands_dir }}/ca.pem"
    _allhands_authority: "{{ lookup('pipe', 'cksum < ' ~ _allhands_own | quote) if _allhands_own is exists else 'none' }}"

- name: Check that its clock is right
  ansible.builtin.assert:
    that: _allhands_ahead | int | abs <= allhands_clock_tolerance | int
    fail_msg: >-
      The clock of {{ inventory_hostname }} is {{ _allhands_ahead | int | abs }} s {{ 'ahead' if _allhands_ahead | int > 0 else 'behind' }}, and
      certificates are valid by the clock: set it, and have it kept by NTP.
    quiet: true
  vars:
    # Before ansible-core 2.19 a variable is a text, even if its template gives a number.
    _allhands_ahead: "{{ _allhands_look.stdout_lines[0] }}"
