#!/bin/sh
# Shows that the simulator finds what it is for: plants one bug after the other (`planted("...")` in the machines) and runs up to
# 5,000 seeds of each; every one must be found. The simulator is built for it once, in target/planted.
#   tests/planted.sh [BUG...]
set -eu
cd "$(dirname "$0")/.."
all=$(grep -rhoE 'planted\("[a-z_]+"\)' coordinator/scheduler/src worker/agent/src client/protocol/src | cut -d'"' -f2 | sort -u)
RUSTFLAGS="--cfg planted" cargo build --quiet --release -p allhands-simulator --target-dir target/planted
missed=0
for bug in ${*:-$all}; do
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
