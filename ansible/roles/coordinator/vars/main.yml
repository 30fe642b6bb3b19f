---
# The coordinators that the cluster had when number.yml asked it, and their machines. A hyphen stands for an unknown machine.
_allhands_kept_ids: "{{ (_allhands_before.stdout | from_json).coordinators | map(attribute='id') }}"
_allhands_kept: "{{ _allhands_kept_ids | map('extract', ['-'] + _allhands_order + ['-'] * _allhands_kept_ids | max) }}"
