#!/bin/sh
# Shows that the simulator finds what it is for: plants one bug after the other (`planted("...")` in the machines) and runs up to
# 5,000 seeds of each; every one must be found. The simulator is built for it once, in target/planted.
# The bugs in `common/calls` and `common/originals` are for the property test of arriving files instead.
#   tests/planted.sh [BUG...]
set -eu
cd "$(dirname "$0")/.."
bugs_in() { grep -rhoE 'planted\("[a-z_]+"\)' "$@" | cut -d'"' -f2 | sort -u; }
all=$(bugs_in common/calls/src common/originals/src coordinator/scheduler/src worker/agent/src client/protocol/src)
export RUSTFLAGS="--cfg planted" CARGO_TARGET_DIR=target/planted
missed=0
for bug in ${*:-$all}; do
    if bugs_in common/calls/src common/originals/src | grep -qx "$bug"; then
        report=$(PLANTED=$bug PROPTEST_CASES=5000 cargo test --quiet -p allhands-calls --lib tests::model 2>&1) || true
        found=$(echo "$report" | grep -m 1 '^Test failed') || missed=1
        echo "$bug: ${found:-NOT FOUND in 5000 cases}" | cut -c -120
        continue
    fi
    cargo build --quiet --release -p allhands-simulator
    # What counts is the report of a broken rule: a simulator that cannot run exits non-zero as well.
    report=$(PLANTED=$bug target/planted/release/sim --once --seeds 0..5000 2>&1) || true
    if found=$(echo "$report" | grep -m 1 BROKEN); then
        echo "$bug: $found"
    else
        echo "$bug: NOT FOUND in 5000 seeds; the simulator's last words:"
        echo "$report" | tail -n 3
        missed=1
    fi
done
exit $missed
