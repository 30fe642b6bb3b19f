---
allhands_resources: {}
allhands_env: {}
allhands_data_addresses: []
allhands_worker_settings: {}
