---
# What can be wrong before anything is made. Nothing here changes anything.
- name: Check that it may end machines
  ansible.builtin.assert:
    that: allhands_state == 'present' or allhands_destroy | default(false) | bool
    fail_msg: >-
      This ends all machines of the cluster {{ allhands_cluster_name }} and removes what is on their disks: if that is meant, say it with
      -e allhands_destroy=true.
    quiet: true

- name: Check the cluster's name
  ansible.builtin.assert:
    that: allhands_cluster_name is match('[a-z0-9][a-z0-9-]{0,39}$')
    fail_msg: "{{ allhands_cluster_name }} cannot be a cluster's name: set allhands_cluster_name to small letters, digits and hyphens, at most 40."
    quiet: true

- name: Check the number of coordinators
  ansible.builtin.assert:
    that: allhands_coordinator_count | int in [1, 3, 5]
    fail_msg: "A cluster has 1, 3 or 5 coordinators, and not {{ allhands_coordinator_count }}: set allhands_coordinator_count to one of these."
    quiet: true

- name: Check the number of workers
  ansible.builtin.assert:
    that: allhands_worker_count | int > 0
    fail_msg: "A cluster without workers runs nothing: set allhands_worker_count to 1 or more."
    quiet: true

- name: Check the networks that are let in
  ansible.builtin.assert:
    that: item is match('[0-9]+(\\.[0-9]+){3}/[0-9]+$')
    fail_msg: "{{ item }} is no IPv4 network: write allhands_ssh_from and allhands_clients_from as in 192.0.2.0/24, or 192.0.2.7/32 for one address."
    quiet: true
  loop: "{{ [allhands_ssh_from, allhands_clients_from] | flatten }}"

- name: Ask AWS
  block:
    - name: Ask AWS where machines can be
      amazon.aws.ec2_vpc_subnet_info:
        filters: "{{ {'subnet-id': allhands_subnet} if allhands_subnet is defined else {'default-for-az': 'true'} }}"
      register: _allhands_subnets
  rescue:
    - name: Say what it lacks
      ansible.builtin.fail:
        msg: >-
          AWS does not let us in ({{ _allhands_cause }}): give credentials in AWS_PROFILE, or in AWS_ACCESS_KEY_ID and
          AWS_SECRET_ACCESS_KEY, and the region in allhands_region or AWS_REGION.
      vars:
        # Before ansible-core 2.19, the message of a module that has crashed says only "MODULE FAILURE".
        _allhands_cause: "{{ (ansible_failed_result.module_stderr | default('')).splitlines() | last | default(ansible_failed_result.msg) }}"

- name: Check that there is a subnet
  ansible.builtin.assert:
    that: _allhands_subnets.subnets | length > 0
    fail_msg: >-
      This region has no {{ 'subnet ' ~ allhands_subnet if allhands_subnet is defined else 'default VPC' }}: set allhands_subnet to a subnet of it,
      as in subnet-0123456789abcdef0, or allhands_region to another region.
    quiet: true

- name: Ask what there is of the cluster
  ansible.builtin.import_tasks: look.yml

- name: Check what is there, and what it needs
  ansible.builtin.include_tasks: needs.yml
  when: allhands_state == 'present'
