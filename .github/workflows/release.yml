# What is built and tried is in packaging/, so that any machine can do it.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        # Each processor builds its own files, so that it can try them.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: packaging/release check "$GITHUB_REF_NAME"
      # Unlike the gate, a release takes nothing from a cache.
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: rustup toolchain install
      - run: packaging/release build
      - run: sudo env "PATH=$PATH" packaging/try
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/downloads
          if-no-files-found: error

  attach:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v7
        with:
          path: target/downloads
          merge-multiple: true
      - run: packaging/release attach "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
