---
# More flags of `allhands coordinator`. For /healthz and /metrics, set {http: "0.0.0.0:9100"}, and open that TCP port.
allhands_coordinator_settings: {}
