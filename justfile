# What CI runs. It changes no source; `just fix` does.
verify:
    .ci/run

# What is too long for CI: all steps, or those named.
nightly *steps:
    .ci/nightly {{steps}}

# Looks for known vulnerabilities of the dependencies.
audit:
    .ci/nightly audit

fix:
    cargo clippy --workspace --features services --all-targets --fix --allow-dirty
    cargo fmt --all

# Writes the manual's pages on commands and variables anew, after one of those has changed.
manual:
    UPDATE_MANUAL=1 cargo test --workspace --lib manual_has_every_

# A thousand seeds of the simulator; `just sim 0..100000` for a night.
sim seeds="0..1000":
    cargo run --release -p allhands-simulator -- --seeds {{seeds}}

# Broadcasts and their faults in simulated time, of other seeds each time.
transfer cases="300":
    CASES={{cases}} .ci/nightly transfer

# A rolling upgrade from the last release, under load.
upgrade:
    .ci/nightly upgrade

bench workload *args:
    cargo run --release -p allhands-bench -- {{workload}} {{args}}

# An archive and a Debian package of the command with its services, in target/dist.
dist *args:
    packaging/dist {{args}}

# Makes that package, installs it on a machine that it boots, and runs a program there (as root).
test-package:
    .ci/nightly package

# From bare machines, which it boots, to a cluster and back (as root), with the oldest Ansible that we claim and with a new one.
test-ansible:
    .ci/nightly ansible

# `allhands up`, the way in through ssh and `allhands scale`, on machines that it boots, with Slurm and a mock of AWS (as root).
test-up:
    .ci/nightly up

# The image and the chart on a real Kubernetes, in a box that it makes (as root).
test-kubernetes:
    .ci/nightly kubernetes

# The builds for aarch64 on an emulated machine, alone and in one cluster with this one (as root).
test-arm:
    .ci/nightly arm
