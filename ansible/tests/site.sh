#!/usr/bin/env bash
# From bare machines to a cluster, and back: what the README promises, and what is refused. `just dist` comes before it.
#
#     tests/site.sh EXAMPLES             where the built examples are; boots four machines, and ends them
#     tests/site.sh EXAMPLES DIR         takes those that `tests/machines up 4 DIR/machines` has booted
#     tests/site.sh EXAMPLES DIR STEP…   only these of $STEPS, on what earlier ones have left; `cluster` needs none before it
#
# It uses the ansible-playbook on the PATH. DIR/logs keeps what every playbook has said.
set -euo pipefail
readonly STEPS=(refusals dry_run cluster again harm examples dashboard variables workers stranger certificates upgrade replace_running replace_lost recover end)
readonly GREETING='a="b", c 👋'
examples=$(realpath -- "${1:?where are the examples?}")
cd "$(dirname "$0")/.."

if (($# == 1)); then
    dir=$(mktemp -d)
    trap 'tests/machines down "$dir/machines"' EXIT
    tests/machines up 4 "$dir/machines"
    tests/site.sh "$examples" "$dir" && rm -rf "$dir/cluster" "$dir/logs"
    exit
fi
dir=$(realpath -- "$2")
if [[ ! -v MACHINES_INSIDE ]]; then
    # shellcheck source=/dev/null
    . "$dir/machines/env"
    export MACHINES_INSIDE
    exec $MACHINES_INSIDE tests/site.sh "$examples" "$dir" "${@:3}"
fi

# DIR/machines/ssh stands for the user's ~/.ssh/config.
export ANSIBLE_NOCOLOR=1 ALLHANDS_CLUSTER=$dir/cluster ANSIBLE_SSH_COMMON_ARGS="-F $dir/machines/ssh"
mkdir -p "$dir/logs"
log=

mapfile -t names < <(sed -n 's/^Host //p' "$dir/machines/ssh")
((${#names[@]} >= 4)) || { echo "four machines are needed, there are ${#names[@]}"; exit 1; }
coordinators=("${names[@]:0:3}")
last=${names[-1]}

step() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }
fail() { printf 'FAILED: %s\n' "$1" >&2; [[ -z $log ]] || tail -n 60 "$log" >&2; exit 1; }

# inventory "COORDINATORS" "WORKERS": writes the inventory, as in inventory/example.yml. It knows no other machine. The release is the next one
# as soon as that is there.
inventory() {
    local list name
    {
        for list in "allhands_coordinators:$1" "allhands_workers:$2"; do
            printf '%s:\n  hosts:\n' "${list%%:*}"
            for name in ${list#*:}; do
                printf '    %s:\n      ansible_host: %s\n' "$name" "$(on -G "$name" | sed -n 's/^hostname //p')"
            done
        done
        printf 'all:\n  vars:\n    ansible_user: root\n    allhands_dir: %s\n' "$ALLHANDS_CLUSTER"
        printf "    allhands_env: {GREETING: '%s', ANSWER: 42}\n" "$GREETING"
        [[ ! -e $dir/next.tar.gz ]] || printf '    allhands_archive: %s\n' "$dir/next.tar.gz"
    } > "$dir/inventory.yml"
}

# give WORKER "VARIABLE: VALUE": adds a variable to the inventory.
give() { sed -i "/^allhands_workers:/,\$ s|^    $1:\$|&\n      $2|" "$dir/inventory.yml"; }

# play NAME PLAYBOOK [ARGUMENT…]: runs a playbook.
play() {
    log=$dir/logs/$1.log
    ansible-playbook -i "$dir/inventory.yml" "playbooks/$2.yml" "${@:3}" > "$log" 2>&1
}

unchanged() { ! grep -E 'changed=[1-9]' "$log" && grep -qE 'changed=0' "$log"; }

# refused NAME PATTERN PLAYBOOK [ARGUMENT…]: the playbook stops before it changes anything, and says what PATTERN matches.
refused() {
    local name=$1 pattern=$2
    shift 2
    if play "$name" "$@"; then fail "$name: the playbook should have refused to run"; fi
    tr -s ' \n' ' ' < "$log" | grep -qE "$pattern" || fail "$name: the playbook's output should match: $pattern"
    ! grep -qE 'changed=[1-9]' "$log" || fail "$name: the playbook should have stopped before changing anything"
    echo "$name: refused"
}

on() { ssh -F "$dir/machines/ssh" "$@"; }
everywhere() { for name in "${names[@]}"; do on "$name" "$@" || return; done; }

# status EXPRESSION: prints a Python expression, in which `s` is the output of `allhands status
# --json`.
status() { "$ALLHANDS_CLUSTER/allhands" status --json | python3 -c "import json, sys; s = json.load(sys.stdin); print($1)"; }

# ready: the names of the workers that take tasks.
ready() { status '*sorted(w["name"] for w in s["workers"] if w["state"] == "ready")'; }

# leader: the name of the machine that leads.
leader() { sed -n "$(status 's["leader"]')p" "$ALLHANDS_CLUSTER/coordinators"; }

processes() { everywhere 'systemctl show --property=MainPID allhands-coordinator allhands-worker'; }

# bare: resets to a state without a cluster, with an inventory that leaves out the last machine.
bare() {
    rm -rf "$ALLHANDS_CLUSTER" "$dir/next.tar.gz"
    inventory "${coordinators[*]}" "${names[*]:0:${#names[@]}-1}"
}

# begin_job NAME: starts a job that checks each of its results, and waits for the first ones.
begin_job() {
    job_log=$dir/logs/steady-$1.log
    touch "$dir/runs"
    "$examples/steady" "$dir/runs" --light > "$job_log" 2>&1 &
    job=$!
    trap 'kill "$job"' EXIT
    for _ in {1..120}; do
        grep -qs '^calls [1-9].* sums [1-9]' "$job_log" && return
        sleep 0.5
    done
    log=$job_log fail "the job has no results"
}

# end_job: checks that each call returned its own value exactly once. The longest gap between
# results is printed but not checked, because it depends on this machine's load.
end_job() {
    local log=$job_log
    rm "$dir/runs"
    timeout 120 tail --pid="$job" -f /dev/null || fail "the job does not end"
    trap - EXIT
    wait "$job" || fail "the job's results are lost, wrong or came twice"
    # The first line is skipped, because its gap includes the upload of the program.
    awk -F '[ ,]+' '/^calls / { if (lines++ && $12 > gap) gap = $12; said = $2 " calls, " $4 " sums, " $10 " failed or wrong, " $6 " lost, " $8 " twice" }
        END { print "the job: " said "; the longest gap " gap + 0 " ms" }' "$log"
}

# replace OLD NEW WORKER…: has the inventory name NEW in the place of the coordinator OLD.
replace() {
    inventory "$(grep -vxe - -e "$1" "$ALLHANDS_CLUSTER/coordinators" | xargs) $2" "${*:3}"
}

# spare: a machine that has no coordinator.
spare() { printf '%s\n' "${names[@]}" | grep -m 1 -vxFf "$ALLHANDS_CLUSTER/coordinators"; }

# replaced [PLAYBOOK]: checks that the active coordinators are those that the playbooks have
# recorded, and that a second run changes nothing.
replaced() {
    local playbook=${1:-replace_coordinator}
    [[ $(status '*(c["id"] for c in s["coordinators"] if c["state"] in ("leader", "follower"))') == \
        "$(grep -nvxe - "$ALLHANDS_CLUSTER/coordinators" | cut -d : -f 1 | xargs)" ]] || fail "unexpected coordinators: $(status 's["coordinators"]')"
    play replaced-again "$playbook" || fail "the second run of $playbook.yml failed"
    unchanged || fail "a second run of $playbook.yml should change nothing"
}

step_refusals() {
    step "what is refused, on bare machines"
    bare
    inventory "${names[*]:0:2}" "${names[*]}"
    refused even 'A cluster has 1, 3 or 5 coordinators.* has 2: add or remove' site
    inventory "" "${names[*]}"
    refused nobody 'A cluster has 1, 3 or 5 coordinators.* has 0: add or remove' site
    bare
    refused user 'stranger cannot log in to .* become root and run Python 3 there: correct' site -e ansible_user=stranger
    refused archive 'There is no release at /nowhere: make one' site -e allhands_archive=/nowhere
    refused type 'allhands_port.* cannot be converted to an int|allhands_port.*int' site -e allhands_port=seven

    on "$last" 'cat > /usr/local/bin/python-old && chmod +x /usr/local/bin/python-old' <<< '#!/bin/sh
exec setarch i686 /usr/bin/python3 "$@"'
    inventory "${coordinators[*]}" "${names[*]}"
    give "$last" 'ansible_python_interpreter: /usr/local/bin/python-old'
    refused architecture "$last is Linux on i[36]86.* take this machine out" site
    bare

    on "${names[0]}" 'cat > /tmp/squatter.py && systemd-run --quiet --unit=squatter python3 /tmp/squatter.py' <<< '
import socket, time
taken = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
taken.bind(("", 7100))
time.sleep(600)'
    refused port "UDP port 7100 or 7101 of ${names[0]} is in use by python3.*: end that" site
    on "${names[0]}" systemctl stop squatter

    on "${names[1]}" 'cat > /usr/local/bin/date && chmod +x /usr/local/bin/date' <<< '#!/bin/sh
exec /usr/bin/date -d "2 hours" "$@"'
    refused clock "The clock of ${names[1]} is 7[12][0-9][0-9] s ahead" site -e allhands_clock_tolerance=100
    on "${names[1]}" rm /usr/local/bin/date
}

step_dry_run() {
    step "a dry run on bare machines"
    bare
    play bare-check site --check || fail "--check failed on bare machines"
    everywhere 'test ! -e /usr/bin/allhands && test ! -e /etc/allhands' || fail "--check has changed something"
    [[ ! -e $ALLHANDS_CLUSTER ]] || fail "--check has made $ALLHANDS_CLUSTER"
}

step_cluster() {
    step "a cluster"
    bare
    began=$SECONDS
    play site site || fail "site.yml failed"
    "$examples/quickstart" > "$dir/logs/quickstart.log" 2>&1 || { log=$dir/logs/quickstart.log; fail "the quickstart failed"; }
    grep -q '^10000 factorials' "$dir/logs/quickstart.log" || fail "the quickstart should print its result"
    echo "from bare machines to the quickstart's result: $((SECONDS - began)) s"
    [[ $(ready) == "${names[*]:0:${#names[@]}-1}" ]] || fail "unexpected ready workers: $(ready)"
}

step_again() {
    step "the same again changes nothing"
    began=$SECONDS
    play again site || fail "the second run failed"
    unchanged || fail "the second run has changed something"
    echo "the second run: $((SECONDS - began)) s"
    play check site --check || fail "site.yml failed with --check"
    unchanged || fail "--check should find nothing to change on an installed cluster"
}

step_harm() {
    step "what would harm a cluster is refused"
    refused other "belongs to another cluster than the one in $dir/other" site -e "allhands_dir=$dir/other"
    refused typo "unexpected argument '--store-byte'" scale -e '{"allhands_worker_settings": {"store-byte": "40GiB"}}'
    [[ $(ready) == "${names[*]:0:${#names[@]}-1}" ]] || fail "unexpected ready workers: $(ready)"
}

step_examples() {
    step "every example runs from here"
    # This machine's address, as the test machines see it.
    here=10.77.0.1
    example() {
        log=$dir/logs/$1.log
        "$examples/$1" "${@:3}" > "$log" 2>&1 || fail "$1 has failed"
        grep -qE "$2" "$log" || fail "$1 does not say $2"
        echo "$1: $(grep -m 1 -E "$2" "$log")"
    }
    example broadcast '^200 predictions by'
    example cube '^64 images'
    example db_updates 'has to be a file of the machine that runs the tasks'
    example fetch_urls '^40 pages' "$here"
    example files 'see .files FOLDER'
    example orders '^returned: '
    example pipeline '^[0-9]+ letters in 8 books'
    example rates '^a second later: a euro is 1.09' "$here"
    example transform '^[0-9]+ items'
    example two_tasks '^9592 primes'
    example walks '^16 walks'
}

step_dashboard() {
    step "the dashboard opens from here"
    log=$dir/logs/dashboard.log
    "$ALLHANDS_CLUSTER/allhands" dashboard > "$log" 2>&1 &
    job=$!
    trap 'kill "$job"' EXIT
    for _ in {1..120}; do
        grep -qs ^http "$log" && break
        sleep 0.5
    done
    python3 - "$(grep -m 1 ^http "$log")" <<'END' || fail "the link does not show the quickstart's job"
import sys
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener
assert b"quickstart" in build_opener(HTTPCookieProcessor, ProxyHandler({})).open(sys.argv[1], timeout=30).read()
END
    trap - EXIT
    kill "$job"
}

step_variables() {
    step "tasks have the inventory's variables"
    local seen
    begin_job variables
    seen=$(everywhere 'cat /proc/[0-9]*/environ 2>/dev/null | tr "\0" "\n"')
    end_job
    for variable in "GREETING=$GREETING" ANSWER=42; do
        grep -qxF "$variable" <<< "$seen" || fail "no process has $variable"
    done
}

step_workers() {
    step "a worker comes and another goes, while a job runs that checks itself"
    begin_job workers
    inventory "${coordinators[*]}" "${names[*]}"
    play join scale || fail "scale.yml failed"
    [[ $(ready) == "${names[*]}" ]] || fail "unexpected ready workers after scale.yml: $(ready)"
    play drain scale --limit "$last" -e allhands_state=drained || fail "draining a worker failed"
    [[ $(ready) == "${names[*]:0:${#names[@]}-1}" ]] || fail "unexpected ready workers after draining: $(ready)"
    on "$last" 'touch /var/lib/other /etc/other'
    give "$last" 'allhands_state: absent'
    play leave scale || fail "removing a worker failed"
    on "$last" 'test -e /var/lib/other && test -e /etc/other && test ! -e /usr/bin/allhands && test ! -e /etc/allhands/worker' ||
        fail "removing a worker should delete allhands' files and no others"
    play gone scale || fail "removing a worker a second time failed"
    unchanged || fail "removing a worker that is gone has changed something"
    end_job
}

step_stranger() {
    step "a machine that cannot join is named"
    inventory "${coordinators[*]}" "${names[*]}"
    on "$last" ip route add blackhole "$(on "${names[0]}" hostname -I | cut -d " " -f 1)/32"
    on "$last" ip route add blackhole "$(on "${names[1]}" hostname -I | cut -d " " -f 1)/32"
    on "$last" ip route add blackhole "$(on "${names[2]}" hostname -I | cut -d " " -f 1)/32"
    if play lost scale --limit "$last" -e allhands_join_timeout=10; then fail "a worker without a route to the coordinators should fail to join"; fi
    tr -s ' \n' ' ' < "$log" | grep -q "allhands-worker on $last has not joined the cluster within 10 s. Its log says: .* no route to any coordinator" || fail "the playbook should say why the worker has not joined"
    on "$last" ip route flush type blackhole
}

step_certificates() {
    step "new certificates, while a job runs"
    inventory "${coordinators[*]}" "${names[*]}"
    play all scale || fail "scale.yml failed"
    keys() { cat "$ALLHANDS_CLUSTER"/{client,admin}/key.pem | grep -v KEY && everywhere 'grep -hv KEY /etc/allhands/*/key.pem'; }
    local before old
    before=$(processes) old=$(keys)
    play certificates-check rotate_certificates --check || fail "rotate_certificates.yml --check failed"
    [[ $(keys) == "$old" ]] || fail "--check has changed keys"
    begin_job certificates
    play certificates rotate_certificates || fail "rotate_certificates.yml failed"
    end_job
    [[ $(processes) == "$before" ]] || fail "new certificates should restart no process"
    [[ $(keys | grep -cxFf <(echo "$old")) == 0 ]] || fail "every key should have been replaced"
}

step_upgrade() {
    step "the next release, while a job runs"
    local before protocol leader unit
    before=$(processes) protocol=$(status 's["protocol"]')
    mkdir "$dir/next"
    tar -C "$dir/next" -xzf ../target/dist/allhands-*-"$(uname -m)".tar.gz
    date >> "$dir/next/usr/bin/allhands"
    # A debug build can claim the next protocol.
    if grep -q ALLHANDS_TEST_PROTOCOL "$dir/next/usr/bin/allhands"; then
        protocol=$((protocol + 1))
        for unit in "$dir"/next/usr/lib/systemd/system/*; do
            sed -i "/^ExecStart=/i Environment=ALLHANDS_TEST_PROTOCOL=$protocol" "$unit"
        done
    fi
    tar -C "$dir/next" -czf "$dir/next.tar.gz" usr
    rm -r "$dir/next"
    inventory "${coordinators[*]}" "${names[*]}"
    play upgrade-check upgrade --check || fail "upgrade.yml --check failed"
    # The typo stops the playbook on the first machine, after it has written the coordinator's new
    # file and before it restarts the coordinator.
    if play upgrade-typo upgrade -e '{"allhands_worker_settings": {"store-byte": "40GiB"}}'; then fail "a misspelt setting should be refused"; fi
    [[ $(processes) == "$before" ]] || fail "a dry run or a failed run should restart no process"

    begin_job upgrade
    leader=$(leader)
    play upgrade upgrade || fail "upgrade.yml failed"
    end_job
    [[ $(grep -oP '^(ok|changed): \[\K[^] ]+' "$log" | tail -n 1) == "$leader" ]] || fail "the leader $leader should be upgraded last"
    everywhere 'pidof allhands | xargs -n 1 | xargs -I{} cmp /usr/bin/allhands /proc/{}/exe' ||
        fail "every process should run the new release after upgrade.yml"
    [[ $(status 's["protocol"]') == "$protocol" ]] || fail "the protocol is not $protocol"
    echo "the protocol is $protocol"
    play upgraded upgrade || fail "the second run of upgrade.yml failed"
    unchanged || fail "a second run of upgrade.yml should change nothing"
}

step_replace_running() {
    step "another machine in the place of the leader, while a job runs"
    local old before
    old=$(leader) before=$(processes)
    replace "$old" "$(spare)" "${names[@]}"
    refused exchanged 'run replace_coordinator.yml to have another machine in the place of one' site
    play replace-check replace_coordinator --check || fail "replace_coordinator.yml --check failed"
    [[ $(processes) == "$before" ]] || fail "--check should restart no process"
    grep -qx "$old" "$ALLHANDS_CLUSTER/coordinators" || fail "--check should not change the recorded coordinators"
    begin_job replace-running
    play replace-running replace_coordinator || fail "replace_coordinator.yml failed"
    end_job
    on "$old" '! systemctl is-enabled --quiet allhands-coordinator && test ! -e /etc/allhands/coordinator' || fail "$old should no longer have a coordinator"
    replaced
    [[ $(ready) == "${names[*]}" ]] || fail "unexpected ready workers: $(ready)"
}

# A bare machine takes the place of the lost one, as coordinator and as worker.
step_replace_lost() {
    step "the leader's machine is lost and replaced, while a job runs"
    local old others
    give "$(spare)" 'allhands_state: absent'
    play spare scale || fail "removing a worker failed"
    begin_job replace-lost
    old=$(leader)
    on "$old" 'systemctl kill --signal=KILL allhands-coordinator allhands-worker
        systemctl disable --quiet --now allhands-coordinator allhands-worker && rm -r /etc/allhands /var/lib/allhands'
    mapfile -t others < <(printf '%s\n' "${names[@]}" | grep -vx "$old")
    replace "$old" "$(spare)" "${others[@]}"
    refused lost-site 'run replace_coordinator.yml to have another machine in the place of one' site
    play replace-lost replace_coordinator || fail "replace_coordinator.yml failed"
    end_job
    replaced
    [[ $(ready) == "${others[*]}" ]] || fail "unexpected ready workers: $(ready)"
    replace "$old" "" "${names[@]}"
}

# One dropped coordinator keeps its machine and its obsolete data. Another machine takes the place of the second.
step_recover() {
    step "the majority is lost, and one playbook follows the manual's recovery"
    local old dropped before
    mapfile -t old < <(grep -vxe - "$ALLHANDS_CLUSTER/coordinators")
    dropped=$(grep -nxe "${old[0]}" -e "${old[2]}" "$ALLHANDS_CLUSTER/coordinators" | cut -d : -f 1 | paste -sd ,)
    replace "${old[2]}" "$(spare)" "${names[@]}"
    refused add-removes 'this playbook removes none' add_coordinators
    for name in "${old[0]}" "${old[2]}"; do on "$name" systemctl stop allhands-coordinator; done
    refused add-early 'does not answer: start a majority' add_coordinators

    on "${old[1]}" "$(grep -B 1 '^runuser.* recover' ../docs/operations/faults.md) --without $dropped &&
        systemctl start allhands-coordinator" || fail "the manual's recovery commands failed"
    before=$(< "$ALLHANDS_CLUSTER/coordinators")
    play add-check add_coordinators --check || fail "add_coordinators.yml --check failed"
    [[ $(< "$ALLHANDS_CLUSTER/coordinators") == "$before" ]] || fail "--check should not change the recorded coordinators"
    play add add_coordinators || fail "add_coordinators.yml failed"
    on "${old[2]}" test ! -e /etc/allhands/coordinator || fail "${old[2]} should no longer have a coordinator"
    replaced add_coordinators
    [[ $(ready) == "${names[*]}" ]] || fail "unexpected ready workers: $(ready)"

    # The two new coordinators are a majority by themselves.
    on "${old[1]}" systemctl stop allhands-coordinator
    begin_job recovered
    end_job
    on "${old[1]}" systemctl start allhands-coordinator
}

step_end() {
    step "the end"
    refused destroy 'say it with -e allhands_destroy=true' destroy
    [[ $(ready) ]] || fail "the cluster should not be destroyed without confirmation"
    play destroyed destroy -e allhands_destroy=true || fail "destroy.yml failed"
    everywhere 'test ! -e /usr/bin/allhands && test ! -e /etc/allhands && test ! -e /var/lib/allhands && ! pgrep allhands' ||
        fail "destroy.yml has left something"
    # Now each machine has one role.
    replace - "" "$(spare)"
    play rise site || fail "site.yml failed after destroy.yml"
    [[ $(ready) == "$(spare)" ]] || fail "unexpected ready workers: $(ready)"
}

steps=("${@:3}")
((${#steps[@]})) || steps=("${STEPS[@]}")
for one in "${steps[@]}"; do
    [[ " ${STEPS[*]} " == *" $one "* ]] || fail "there is no step $one, only ${STEPS[*]}"
done
for one in "${steps[@]}"; do "step_$one"; done
step "done"
