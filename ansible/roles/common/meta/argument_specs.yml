---
argument_specs:
  main: &common
    short_description: What coordinators and workers have in common
    description: Checks the machine, issues its identity on the controller, and installs the release from there.
    options:
      allhands_dir:
        description: The directory on the controller that `allhands init` makes, and ALLHANDS_CLUSTER names. Each cluster has its own.
        type: path
        default: ~/.allhands
      allhands_archive:
        description: The release, allhands-VERSION-ARCH.tar.gz, on the controller. By default the newest that `just dist` has made.
        type: path
      allhands_install:
        description: Whether the release is copied to the machines. Say false where their image has it, and set allhands_command.
        type: bool
        default: true
      allhands_command:
        description: The command `allhands` on the controller. Another than that of the release where the controller is not Linux.
        type: path
      allhands_state:
        description: Whether the machine has a worker that runs (present), one that was drained and stopped (drained), or none (absent).
        type: str
        choices: [present, drained, absent]
        default: present
      allhands_address:
        description: Name or address by which everybody reaches this machine, programs included. IPv6 without brackets.
        type: str
        default: "{{ ansible_host }}"
      allhands_port:
        description: UDP port of the coordinators, the same on each. They use the one after it as well.
        type: int
        default: 7100
      allhands_data_port:
        description: UDP port on which workers give and take data.
        type: int
        default: 7102
      allhands_listen:
        description: The local address to listen on. By default all of IPv4, or of IPv6 and IPv4 where a coordinator's address is one of IPv6.
        type: str
      allhands_firewall:
        description: Whether to open the ports where ufw or firewalld is active on the machine.
        type: bool
        default: true
      allhands_clock_tolerance:
        description: How far the machine's clock may be from the controller's, in seconds.
        type: int
        default: 60
      allhands_join_timeout:
        description: How long a daemon may take to join the cluster before the playbook names it, in seconds.
        type: int
        default: 60
  preflight: *common
