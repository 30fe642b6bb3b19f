---
argument_specs:
  main: &worker
    short_description: The worker of a machine
    description: For machines of the group allhands_workers, after the role common.
    options:
      allhands_name:
        description: What people call the worker.
        type: str
        default: "{{ inventory_hostname }}"
      allhands_slots:
        description: How many tasks run at once. By default as many as there are cores.
        type: int
      allhands_resources:
        description: "What the machine has besides cores, as in `{gpu: 2}`."
        type: dict
        default: {}
      allhands_env:
        description: "Environment variables that every task gets, as in `{HF_HOME: /data/models}`."
        type: dict
        default: {}
      allhands_data_addresses:
        description: Where others reach the worker's data port, as HOST:PORT, if that is not the machine's own address.
        type: list
        elements: str
        default: []
      allhands_worker_settings:
        description: "Further flags of `allhands worker --help`, as in `{store-bytes: 40GiB}`."
        type: dict
        default: {}
  preflight: *worker
