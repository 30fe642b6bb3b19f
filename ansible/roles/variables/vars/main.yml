---
# Before ansible-core 2.19, a template evaluates every variable that it names, also in a branch that it does not take. So each variable here
# must have a value on every machine.

# Which machine is coordinator 1, 2, …: written down when the cluster is made, so that the order in the inventory may change. A hyphen is
# in the place of one that was replaced, as no number is used again.
_allhands_order_file: "{{ allhands_dir }}/coordinators"
_allhands_order: "{{ lookup('file', _allhands_order_file) | split if _allhands_order_file is exists else groups['allhands_coordinators'] }}"
_allhands_id: "{{ _allhands_order.index(inventory_hostname) + 1 if inventory_hostname in _allhands_order else 0 }}"

_allhands_coordinators: "{{ _allhands_order | reject('eq', '-') | list }}"

# Who is new in the inventory, and who is there no more.
_allhands_come: "{{ groups['allhands_coordinators'] | reject('in', _allhands_coordinators) | list }}"
_allhands_gone: "{{ _allhands_coordinators | reject('in', groups['allhands_coordinators']) | list }}"

# ID=HOST:PORT of each in that order, with commas. Of other machines only the inventory's variables are known, so a machine that replaces
# another counts at once, and the old one no more.
_allhands_members: >-
  {%- set order = _allhands_order + _allhands_come -%}
  {%- for host in order if host in groups['allhands_coordinators'] -%}
  {%- set address = hostvars[host].allhands_address | default(hostvars[host].ansible_host) | default(host) -%}
  {{ '' if loop.first else ',' }}{{ order.index(host) + 1 }}={{ '[' ~ address ~ ']' if ':' in address else address }}:{{ allhands_port }}
  {%- endfor -%}

_allhands_numbers: "{{ _allhands_members | split(',') | map('regex_replace', '=.*', '') | list }}"

# The same without the numbers.
_allhands_at: "{{ _allhands_members | regex_replace('(^|,)[0-9]+=', '\\1') }}"

# The hosts through which programs go if UDP gets no answer: the coordinators, in the same order, a line each.
_allhands_gateways: >-
  {%- for host in _allhands_order + _allhands_come if host in groups['allhands_coordinators'] -%}
  {%- set login = hostvars[host].ansible_user ~ '@' if 'ansible_user' in hostvars[host] else '' -%}
  {%- set name = hostvars[host].ansible_host | default(host) -%}
  {%- set port = hostvars[host].ansible_port | default('') -%}
  {{ '' if loop.first else _allhands_newline }}{{ 'ssh://' ~ login ~ name ~ ':' ~ port if port and ':' not in name else login ~ name }}
  {%- endfor -%}
_allhands_newline: "\n"

# The second one is for data of those that cannot reach a worker.
_allhands_coordinator_ports: "{{ allhands_port }}-{{ allhands_port | int + 1 }}"

# An identity is named with small letters, digits and hyphens.
_allhands_identities: "{{ groups['allhands_workers'] | map('lower') | map('regex_replace', '[^a-z0-9]', '-') | map('regex_replace', '^', 'worker-') }}"

# What this machine is: its roles, each with the identity that it has there, and with the user that may read that.
_allhands_coordinator: "{{ {'role': 'coordinator', 'identity': 'coordinator-' ~ _allhands_id, 'user': 'allhands'} }}"
_allhands_worker: "{{ {'role': 'worker', 'identity': dict(groups['allhands_workers'] | zip(_allhands_identities)).get(inventory_hostname), 'user': 'root'} }}"
_allhands_has_worker: "{{ inventory_hostname in groups['allhands_workers'] and allhands_state != 'absent' }}"
_allhands_roles: >-
  {{ ([_allhands_coordinator] if inventory_hostname in groups['allhands_coordinators'] else [])
     + ([_allhands_worker] if _allhands_has_worker else []) }}

# Where the controller keeps the release unpacked. Another archive, even of the same version, is another directory.
_allhands_version: "{{ (_allhands_archive.stat.checksum | default('image'))[:12] }}"
_allhands_release: "{{ '~/.cache/allhands' | expanduser }}/{{ _allhands_version }}"
_allhands_command: "{{ allhands_command | default(_allhands_release ~ '/usr/bin/allhands') }}"

# A Mac says arm64. Its archive, which it cannot run, stays that for x86_64.
_allhands_own_arch: "{{ 'aarch64' if lookup('pipe', 'uname -m') == 'aarch64' else 'x86_64' }}"
# The archive for this machine is beside allhands_archive, and their names differ only in the processor.
_allhands_machine_archive: >-
  {{ allhands_archive | regex_replace('(x86_64|aarch64)(?=[^/]*$)', ansible_facts['architecture'] | default(_allhands_own_arch)) }}
_allhands_machine_version: >-
  {{ lookup('pipe', 'cksum < ' ~ _allhands_machine_archive | quote) if allhands_install and _allhands_machine_archive != allhands_archive
     else _allhands_version }}

# What tells whether a machine has that release. Every system has cksum, and here nobody wants to deceive.
_allhands_sums: >-
  cksum usr/bin/allhands usr/lib/sysusers.d/allhands.conf
  usr/lib/systemd/system/allhands-coordinator.service usr/lib/systemd/system/allhands-worker.service

# A dry run has nothing to compare where the machine or an identity of it is yet to be made.
_allhands_is_new: >-
  {{ ansible_check_mode and ('usr/bin/allhands' not in _allhands_look.stdout or not _allhands_order_file is exists
     or _allhands_roles | map(attribute='identity') | map('regex_replace', '^', allhands_dir ~ '/') | reject('exists') | length > 0) }}
