---
# If you set allhands_subnet, it must be public, and its VPC must have DNS hostnames turned on.
# If you set allhands_image, and its login user is not `admin`, set ansible_user.
allhands_state: present
allhands_cluster_name: allhands
allhands_coordinator_count: 3
# After raising this, run provision.yml and scale.yml. After lowering it, provision.yml shows how to let the surplus workers leave.
allhands_worker_count: 3
allhands_coordinator_type: t3.medium
allhands_worker_type: m6i.large
allhands_disk_size: 50
allhands_public_key: "{{ query('fileglob', '~/.ssh/id_ed25519.pub', '~/.ssh/id_rsa.pub') | first | default('~/.ssh/id_ed25519.pub') }}"
allhands_ssh_from: [0.0.0.0/0]
allhands_clients_from: [0.0.0.0/0]
allhands_inventory: "{{ playbook_dir | dirname }}/inventory.yml"

# In seconds
allhands_boot_timeout: 300

# As in site.yml
allhands_port: 7100
allhands_data_port: 7102
