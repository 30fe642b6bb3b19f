name: Prepare the runner
description: Gives a hosted Ubuntu runner what the scripts in .ci/ need.

runs:
  using: composite
  steps:
    # The releases' data was stored by 3.11, and ansible-core 2.15 supports no later version.
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
    - name: Allow user namespaces, which Ubuntu restricts
      run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
      shell: bash
    - name: Install the toolchain of rust-toolchain.toml
      run: rustup toolchain install
      shell: bash
    # The cache keeps only cargo's files, which would leave half of each tool in target/.
    - uses: Swatinem/rust-cache@v2
      with:
        cache-on-failure: true
    - run: test ! -d target || find target -mindepth 1 -maxdepth 1 ! -name debug ! -name release -exec rm -rf {} +
      shell: bash
