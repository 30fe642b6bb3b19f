# What is checked is in .ci/, so that any machine can run it.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 1-6"
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/prepare
      - run: .ci/run

  laptops:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, windows-2025]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - uses: Swatinem/rust-cache@v2
      - run: tests/threads/check native
        shell: bash

  # The heavy steps run on Sundays, and on request.
  steps:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        env:
          TIER: ${{ github.event.schedule == '17 2 * * 1-6' && 'nightly' || 'weekly' }}
        run: echo "names=$(.ci/nightly "--list-$TIER" | jq --raw-input --compact-output 'split(" ")')" >>"$GITHUB_OUTPUT"

  nightly:
    needs: steps
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.steps.outputs.names) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          # Releases are built from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      # 77 means that the step cannot run here: Kubernetes needs control groups of version 1.
      - run: |
          .ci/nightly ${{ matrix.step }} || code=$?
          if [ "${code:-0}" = 77 ]; then
            echo "::warning::This step cannot run on this runner."
          else
            exit "${code:-0}"
          fi
