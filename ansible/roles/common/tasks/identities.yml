---
# Not again with the same key: a worker renews its certificate by itself.
- name: Hand out the machine's identities, and nothing else that is secret
  ansible.builtin.copy:
    src: "{{ allhands_dir }}/{{ item.identity }}/"
    dest: /etc/allhands/{{ item.role }}/
    owner: "{{ item.user }}"
    group: "{{ item.user }}"
    mode: '0600'
    directory_mode: '0700'
  loop: "{{ _allhands_roles }}"
  loop_control:
    label: "{{ item.identity }}"
  # Two conditions: before ansible-core 2.19 all variables of one are evaluated, and a dry run has no key yet.
  when:
    - not _allhands_is_new
    - _allhands_key | hash('sha256') ~ '  /etc/allhands/' ~ item.role not in _allhands_look.stdout
  vars:
    _allhands_key: "{{ lookup('file', allhands_dir ~ '/' ~ item.identity ~ '/key.pem', rstrip=false) }}"
