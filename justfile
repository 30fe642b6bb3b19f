# What CI runs. It changes no source; `just fix` does.
verify:
    .ci/run

# Looks for known vulnerabilities of the dependencies.
audit:
    cargo deny check advisories

fix:
    cargo clippy --workspace --features services --all-targets --fix --allow-dirty
    cargo fmt --all

# A thousand seeds of the simulator; `just sim 0..100000` for a night.
sim seeds="0..1000":
    cargo run --release -p allhands-simulator -- --seeds {{seeds}}

# Broadcasts and their faults in simulated time, of other seeds each time.
transfer cases="300":
    CASES={{cases}} cargo test --workspace --test nodes sim:: -- --include-ignored --nocapture

# A rolling upgrade under load. `old` is a checkout of the last release.
upgrade old:
    cd {{old}} && cargo test --workspace --no-run
    cargo test --workspace --no-run
    tests/upgrade.sh {{old}}

bench workload *args:
    cargo run --release -p allhands-bench -- {{workload}} {{args}}

# An archive and a Debian package of the command with its services, in target/dist.
dist *args:
    packaging/dist {{args}}

# Installs that package on a machine that it boots, and runs a program there (as root).
test-package:
    cargo build --release --example quickstart
    packaging/test target/release/examples/quickstart

# From bare machines, which it boots, to a cluster and back (as root), with the oldest Ansible that we claim and with a new one.
test-ansible: dist
    cargo build --release --examples --features services
    python3 -m venv target/ansible-core
    for version in 2.15.0 2.19.15; do \
        target/ansible-core/bin/pip install --quiet ansible-core==$version && \
        PATH="$PWD/target/ansible-core/bin:$PATH" ansible/tests/site.sh target/release/examples || exit; \
    done

# `allhands up`, the way in through ssh and `allhands scale`, on machines that it boots, with Slurm and a mock of AWS (as root).
test-up:
    cargo build --release --bin allhands --example quickstart --example steady --example transfer
    python3 -m venv target/aws
    target/aws/bin/pip install --quiet awscli "$(grep ^moto ansible/tests/requirements.txt)"
    PATH="$PWD/target/aws/bin:$PATH" ansible/tests/up.sh target/release
