---
allhands_resources: {}
allhands_data_addresses: []
allhands_worker_settings: {}
