---
# What can be wrong with the machines that are there, and with what new ones need.
- name: Check that the coordinators stay
  ansible.builtin.assert:
    that: _allhands_counts | difference([allhands_coordinator_count | string]) | length == 0
    fail_msg: >-
      The cluster {{ allhands_cluster_name }} was made with {{ _allhands_counts | join }} coordinators, and their number cannot change: set
      allhands_coordinator_count to it, or allhands_cluster_name to another name for another cluster.
    quiet: true
  vars:
    _allhands_counts: "{{ _allhands_there.values() | map(attribute='tags.allhands-coordinators') | unique }}"

- name: Check that no worker goes that may have tasks
  ansible.builtin.assert:
    that: _allhands_surplus | length == 0 or allhands_destroy | default(false) | bool
    fail_msg: >-
      With {{ allhands_worker_count }} workers {{ _allhands_surplus | join(', ') }} would go: let their tasks end with `ansible-playbook
      -i {{ allhands_inventory | relpath }} playbooks/scale.yml --limit {{ _allhands_surplus | join(',') }} -e allhands_state=absent`,
      and then say here that they may go with -e allhands_destroy=true.
    quiet: true

- name: Check that the inventory is not somebody else's
  ansible.builtin.assert:
    that: allhands_inventory is not exists or _allhands_inventory_is_ours
    fail_msg: >-
      {{ allhands_inventory }} is not the inventory of the cluster {{ allhands_cluster_name }} in {{ _allhands_region }}: move it away, or set
      allhands_inventory to another path.
    quiet: true

- name: Check what new machines need
  when: _allhands_missing | length > 0
  block:
    - name: Check that there is a key to let in
      ansible.builtin.assert:
        that: allhands_public_key is file and lookup('file', allhands_public_key) is match('(ssh|ecdsa|sk)-')
        fail_msg: >-
          There is no public key in {{ allhands_public_key }}: make one with `ssh-keygen`, or set allhands_public_key to the file that has yours, as
          in ~/.ssh/id_ed25519.pub.
        quiet: true

    - name: Ask how the network names machines
      amazon.aws.ec2_vpc_net_info:
        vpc_ids: ["{{ _allhands_subnet.vpc_id }}"]
      register: _allhands_networks

    # A public name is the private address inside the network, and the public one outside: the same works for machines and for the laptop.
    - name: Check that machines get public names
      ansible.builtin.assert:
        that: _allhands_networks.vpcs[0].enable_dns_hostnames and _allhands_networks.vpcs[0].enable_dns_support
        fail_msg: "{{ _allhands_subnet.vpc_id }} gives its machines no public names: enable DNS resolution and DNS hostnames of that VPC."
        quiet: true

    - name: Ask for the image
      amazon.aws.ec2_ami_info:
        filters: "{{ _allhands_image_filters }}"
      register: _allhands_images

    - name: Check that there is one
      ansible.builtin.assert:
        that: _allhands_fitting | length > 0
        fail_msg: >-
          There is no image {{ allhands_image | default('of Debian 12') }} for {{ _allhands_arch }} in {{ _allhands_region }}: set allhands_image to one
          that this region has.
        quiet: true
      loop: "{{ _allhands_missing }}"
