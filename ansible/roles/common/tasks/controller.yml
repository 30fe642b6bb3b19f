---
- name: See which release it is
  ansible.builtin.stat:
    path: "{{ allhands_archive }}"
  register: _allhands_archive
  when: allhands_install

# Also in a dry run, so that it can tell what would be copied.
- name: Make room for the release
  ansible.builtin.file:
    path: "{{ _allhands_release }}"
    state: directory
    mode: '0700'
  check_mode: false
  when: allhands_install

- name: Unpack the release
  ansible.builtin.unarchive:
    src: "{{ allhands_archive }}"
    dest: "{{ _allhands_release }}"
    creates: "{{ _allhands_release }}/usr/bin/allhands"
  check_mode: false
  when: allhands_install

# The directory must be new: `allhands init` never overwrites anything.
- name: Make the authority, and the identities of coordinators and people
  ansible.builtin.command:
    argv: ["{{ _allhands_command }}", init, "{{ allhands_dir }}", --at, "{{ _allhands_at }}", --workers, '0']
    creates: "{{ allhands_dir }}/ca.key"

# Of new workers, and those that somebody has moved away to have them renewed. Each name begins with its role.
- name: Issue the identities that are missing
  ansible.builtin.command:
    argv: "{{ [_allhands_command, 'init', allhands_dir] + _allhands_missing | map('regex_replace', '^([a-z]+)(.*)', '--add=\\1:\\1\\2') }}"
  changed_when: true
  when: _allhands_missing | length > 0
  vars:
    _allhands_others: "{{ ['client', 'admin'] + _allhands_numbers | map('regex_replace', '^', 'coordinator-') }}"
    _allhands_missing: "{{ (_allhands_others + _allhands_identities) | map('regex_replace', '^', allhands_dir ~ '/') | reject('exists') | map('basename') }}"

- name: Write down where the cluster is, and which machine is which coordinator
  ansible.builtin.copy:
    content: "{{ item.content }}\n"
    dest: "{{ allhands_dir }}/{{ item.file }}"
    mode: '0600'
  loop:
    - {file: cluster, content: "{{ _allhands_at }}"}
    - {file: coordinators, content: "{{ _allhands_order | join('\n') }}"}
    - {file: ssh, content: "{{ _allhands_gateways }}"}
  loop_control:
    label: "{{ item.file }}"
  when: not ansible_check_mode or _allhands_order_file is exists

- name: Have the command at hand
  ansible.builtin.file:
    src: "{{ _allhands_command }}"
    dest: "{{ allhands_dir }}/allhands"
    state: link
  when: allhands_install and (not ansible_check_mode or _allhands_order_file is exists)
