#!/usr/bin/env bash
# Tests creating and removing machines on AWS: what ansible/README.md promises, and what is
# refused. moto's server plays AWS. It has no machines to log in to, so the playbook connects to
# this one (ansible_connection=local). The tools in tests/requirements.txt must be on the PATH
# (`.ci/lint` installs them in target/ansible/bin).
#
# All of it runs in a network namespace that has loopback alone, so that nothing reaches a real cloud, whatever is wrong.
# Exit codes: 0 passed, 1 failed, 77 there can be no such namespace here.
set -euo pipefail
cd "$(dirname "$0")/.."

if [[ -n $(ip -4 route; ip -6 route | grep -v 'dev lo') ]]; then
    for how in --net "--map-root-user --net"; do
        # shellcheck disable=SC2086
        ! unshare $how true 2> /dev/null || exec unshare $how tests/provision.sh
    done
    echo "provision.sh cannot run here: this system lets nobody make a network namespace" >&2
    exit 77
fi
ip link set lo up

dir=$(mktemp -d)
inventory=$dir/inventory.yml
port=5000
export HOME=$dir ANSIBLE_NOCOLOR=1 ANSIBLE_PIPELINING=1 PYTHONWARNINGS=ignore
export AWS_EC2_METADATA_DISABLED=true AWS_ENDPOINT_URL=http://127.0.0.1:$port
export AWS_ACCESS_KEY_ID=nobody AWS_SECRET_ACCESS_KEY=nothing AWS_REGION=eu-central-1
unset AWS_PROFILE AWS_DEFAULT_REGION AWS_SESSION_TOKEN
log=

step() { printf '\n== %s (%s s)\n' "$1" "$SECONDS"; }
fail() { printf 'FAILED: %s\n' "$1" >&2; [[ -z $log ]] || tail -n 60 "$log" >&2; touch "$dir/failed"; exit 1; }

# play NAME [ARGUMENT…]: runs the playbook. Of several -e for a variable the last counts.
play() {
    log=$dir/$1.log
    ansible-playbook playbooks/provision.yml -e "allhands_inventory=$inventory" -e "ansible_python_interpreter=$(command -v python3)" \
        -e allhands_coordinator_count=1 -e allhands_worker_count=1 "${connection[@]}" "${@:2}" > "$log" 2>&1
}
connection=(-e ansible_connection=local)

unchanged() { ! grep -E 'changed=[1-9]' "$log" && grep -qE 'changed=0' "$log"; }
says() { tr -s ' \n' ' ' < "$log" | grep -qE "$1" || fail "the playbook's output should match: $1"; }

# same NAME [ARGUMENT…]: checks that the playbook succeeds without changing anything.
same() {
    play "$@" || fail "$1"
    unchanged || fail "$1: the playbook should have changed nothing"
}

# refused NAME PATTERN [ARGUMENT…]: the playbook stops before it changes anything, and says what PATTERN matches.
refused() {
    if play "$1" "${@:3}"; then fail "$1: the playbook should have refused to run"; fi
    says "$2"
    unchanged || fail "$1: the playbook should have stopped before changing anything"
    echo "$1: refused"
}

# Waits for the checks that run in the background. The shell forgets the status of a job that has
# ended, so failures are recorded in a file.
together() {
    for job in $(jobs -p); do [[ $job == "$server" ]] || wait "$job"; done
    [[ ! -e $dir/failed ]]
}

# cloud EXPRESSION: prints the value of a Python expression that queries the fake AWS.
cloud() {
    python3 - "$1" << 'EOF'
import sys, boto3
ec2 = boto3.client("ec2", "eu-central-1")
machines = [i for r in ec2.describe_instances()["Reservations"] for i in r["Instances"] if i["State"]["Name"] != "terminated"]
names = {tag["Value"]: i for i in machines for tag in i["Tags"] if tag["Key"] == "Name"}
groups = {g["GroupName"]: g for g in ec2.describe_security_groups()["SecurityGroups"]}
value = eval(sys.argv[1])
print(*value if isinstance(value, list) else [value])
EOF
}

# The fake AWS has Debian's official images, and a newer one from another account, which must not be
# chosen.
cat > "$dir/images.json" << 'EOF'
[{"ami_id": "ami-00000000000000012", "name": "debian-12-amd64-20260101-1", "owner_id": "136693071363", "architecture": "x86_64",
  "root_device_name": "/dev/xvda", "root_device_type": "ebs", "virtualization_type": "hvm", "hypervisor": "xen", "state": "available",
  "public": true, "image_type": "machine", "image_location": "", "description": "", "platform": "", "sriov": "simple"},
 {"ami_id": "ami-00000000000000014", "name": "debian-12-arm64-20260102-1", "owner_id": "136693071363", "architecture": "arm64",
  "root_device_name": "/dev/xvda", "root_device_type": "ebs", "virtualization_type": "hvm", "hypervisor": "xen", "state": "available",
  "public": true, "image_type": "machine", "image_location": "", "description": "", "platform": "", "sriov": "simple"},
 {"ami_id": "ami-00000000000000013", "name": "debian-12-amd64-20270101-1", "owner_id": "123456789013", "architecture": "x86_64",
  "root_device_name": "/dev/xvda", "root_device_type": "ebs", "virtualization_type": "hvm", "hypervisor": "xen", "state": "available",
  "public": true, "image_type": "machine", "image_location": "", "description": "", "platform": "", "sriov": "simple"}]
EOF
MOTO_AMIS_PATH=$dir/images.json moto_server --port "$port" > "$dir/moto.log" 2>&1 &
server=$!
trap 'kill "$server"' EXIT
for _ in {1..60}; do
    cloud 0 > /dev/null 2>&1 && break
    sleep 0.5
done
mkdir "$dir/.ssh"
echo "ssh-ed25519 AAAA somebody" > "$dir/.ssh/id_ed25519.pub"
existing=$(cloud 'sorted(groups)')

step "what is refused before there is anything, and a dry run"
echo "all:" > "$dir/foreign.yml"
refused type 'allhands_worker_count.*int' -e allhands_worker_count=many &
refused name 'Big Data cannot be a cluster.+s name: set allhands_cluster_name' -e '{"allhands_cluster_name": "Big Data"}' &
refused even 'A cluster has 1, 3 or 5 coordinators, and not 2: set' -e allhands_coordinator_count=2 &
refused arm 'There is no image ami-0+12 for arm64' -e allhands_image=ami-00000000000000012 -e allhands_worker_type=m7g.large &
refused network 'everybody is no IPv4 network: write' -e allhands_ssh_from=everybody &
together
refused key 'There is no public key in /nowhere: make one' -e allhands_public_key=/nowhere &
refused image 'There is no image ami-1 for x86_64 in eu-central-1: set' -e allhands_image=ami-1 &
refused subnet 'has no subnet subnet-1: set' -e allhands_subnet=subnet-1 &
together
AWS_REGION='' refused region 'AWS does not let us in .*region.*: give' &
AWS_ACCESS_KEY_ID='' AWS_SECRET_ACCESS_KEY='' refused credentials 'AWS does not let us in .*credentials.*: give' &
refused inventory 'foreign.yml is not the inventory of the cluster allhands in eu-central-1: move it away' -e "allhands_inventory=$dir/foreign.yml" &
play check --check || fail "the playbook failed with --check"
together
[[ ! -e $inventory && $(cloud 'len(machines)') == 0 && $(cloud 'sorted(groups)') == "$existing" ]] || fail "--check should have created nothing"

step "machines"
play make -e allhands_worker_type=m7g.large || fail "the first run of the playbook failed"
[[ $(cloud 'sorted(names)') == "allhands-coordinator-1 allhands-worker-1" ]] || fail "unexpected machines: $(cloud 'sorted(names)')"
[[ $(cloud 'sorted(i["InstanceType"] + i["ImageId"][-2:] for i in machines)') == "m7g.large14 t3.medium12" ]] ||
    fail "each machine should have Debian's image for its processor"
[[ $(cloud '[disk["Encrypted"] for disk in ec2.describe_volumes()["Volumes"]]') == "True True" ]] ||
    fail "each machine should have an encrypted disk"
[[ $(cloud '[i["MetadataOptions"]["HttpTokens"] for i in machines]') == "required required" ]] ||
    fail "each machine should demand IMDSv2"
rules='sorted((r["IpProtocol"], r.get("FromPort"), r.get("ToPort")) for r in groups["allhands-cluster-allhands"]["IpPermissions"])'
[[ $(cloud "$rules") == "('-1', None, None) ('tcp', 22, 22) ('udp', 7100, 7101) ('udp', 7102, 7102)" ]] || fail "the security group should open exactly the cluster's ports"
ansible-inventory -i "$inventory" --list | python3 -c '
import ipaddress, json, sys
inventory = json.load(sys.stdin)
assert inventory["allhands_coordinators"]["hosts"] == ["coordinator-1"] and inventory["allhands_workers"]["hosts"] == ["worker-1"]
for machine in inventory["_meta"]["hostvars"].values():
    assert machine["ansible_host"].endswith(".eu-central-1.compute.amazonaws.com") and machine["ansible_user"] == "admin"
    private, public = (address.removesuffix(":7102") for address in machine["allhands_data_addresses"])
    assert ipaddress.ip_address(private).is_private and public.replace(".", "-") in machine["ansible_host"]' || fail "the inventory should have each machine's private and public address"

step "the same again changes nothing"
same again &
same check-again --check &
play check-more --check -e allhands_worker_count=2 || fail "--check failed for one more worker"
together
[[ $(cloud 'len(machines)') == 2 ]] || fail "--check should have created nothing"

step "more, and fewer"
play more -e allhands_worker_count=3 || fail "adding workers failed"
if [[ $(cloud 'len(machines)') != 4 ]] || ! grep -q worker-3: "$inventory"; then fail "unexpected machines: $(cloud 'sorted(names)')"; fi
refused fewer 'With 1 workers worker-2, worker-3 would go: let their tasks end with .* --limit worker-2,worker-3 -e allhands_state=absent' &
refused coordinators 'was made with 1 coordinators, and their number cannot change' -e allhands_coordinator_count=3 -e allhands_worker_count=3 &
refused destroy 'say it with -e allhands_destroy=true' -e allhands_state=absent &
together
cloud 'ec2.stop_instances(InstanceIds=[names["allhands-worker-1"]["InstanceId"]])' > /dev/null
cloud 'ec2.terminate_instances(InstanceIds=[names["allhands-worker-2"]["InstanceId"]])' > /dev/null
play mend -e allhands_worker_count=2 -e allhands_destroy=true || fail "scaling down failed with one worker stopped and one lost"
[[ $(cloud 'sorted(n + "=" + i["State"]["Name"] for n, i in names.items())') == \
    "allhands-coordinator-1=running allhands-worker-1=running allhands-worker-2=running" ]] || fail "unexpected machines: $(cloud 'sorted(names)')"

step "a machine that does not come up is named"
connection=(-e ansible_host=127.0.0.1 -e ansible_port=1)
if play silent -e allhands_worker_count=2 -e allhands_boot_timeout=2; then fail "the playbook should fail when a machine does not come up"; fi
says 'worker-2 runs, and has not let admin in within 2 s \(.*127.0.0.1'
connection=(-e ansible_connection=local)

step "the end"
play gone -e allhands_state=absent -e allhands_destroy=true || fail "removing the machines failed"
[[ ! -e $inventory && $(cloud 'len(machines)') == 0 && $(cloud 'sorted(groups)') == "$existing" ]] || fail "the inventory, machines and security group should be gone"
same nothing -e allhands_state=absent -e allhands_destroy=true

rm -rf "$dir"
step "done"
