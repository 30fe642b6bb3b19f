# What is checked is in .ci/, so that any machine can run it.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .ci/run

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # Releases are built from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      # 77 means that no step has failed, but that some cannot run here: Kubernetes needs control groups of version 1.
      - run: |
          .ci/nightly || code=$?
          if [ "${code:-0}" = 77 ]; then
            echo "::warning::Some steps cannot run on this runner. The end of the log names them."
          else
            exit "${code:-0}"
          fi
