---
# On this machine
allhands_dir: "{{ '~/.allhands' | expanduser }}"
# The release for this machine's processor. That for the other processor must lie beside it.
allhands_archive: "{{ query('fileglob', playbook_dir ~ '/../../target/dist/allhands-*-' ~ _allhands_own_arch ~ '.tar.gz') | sort | last | default('') }}"

# On the machines of the cluster
allhands_name: "{{ inventory_hostname }}"
allhands_state: present
# Where UDP is blocked, programs use ssh, with the inventory's user, host and port. Keys and jump hosts must be in ~/.ssh/config.
allhands_port: 7100
allhands_data_port: 7102
allhands_listen: "{{ '[::]' if '[' in _allhands_at else '0.0.0.0' }}"
allhands_install: true
allhands_firewall: true

# In seconds
allhands_clock_tolerance: 60
allhands_join_timeout: 60
