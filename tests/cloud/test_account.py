"""Accounts as people have them, and machines that go wrong."""

import subprocess

from moto.core import DEFAULT_ACCOUNT_ID
from moto.iam.models import iam_backends

from ec2 import IS_ARM, STORAGE
from hosts import own_hosts
from laptop import PATIENCE_SECONDS, PROGRAM, UP, eventually
from machine import WORK

GPU_TYPE = "g5g.xlarge" if IS_ARM else "g6.xlarge"


def ssh_ranges(group):
    return {rule.ip_range["CidrIp"] for rule in group.ingress_rules if rule.ip_range}


def test_private_subnet_tags_and_a_role_that_reads_s3(ec2, laptop):
    [gate] = own_hosts(ec2, laptop, 1)
    config = laptop.home / "ssh"
    config.write_text(f"""
        Host 172.31.*
            ProxyJump gate
        Host gate
            HostName {gate}
            User bob
            Include {WORK}/machines/ssh""")
    # `ssh` finds the user's configuration without asking HOME. A later -F replaces this one.
    laptop.with_ssh(f'set -- -F {config} "$@"')
    iam_backends[DEFAULT_ACCOUNT_ID]["aws"].create_instance_profile("reader", "/", [])
    laptop.run("""
        aws configure set cli_error_format json
        aws s3 mb s3://data
        echo hello | aws s3 cp - s3://data/in/a.txt""")

    said = laptop.run(f"""
        {UP} --subnet {ec2.private_subnet} --ssh-from 10.0.0.0/8,192.0.2.7 --tag 'team=a, b' \\
            --instance-profile reader --disk-gib 90 --coordinator-disk-gib 20 --disk-speed 1000
        ALLHANDS_WITHOUT_ENV='AWS_*' \\
            $BUILT/storage/bin/python program.py storage http://{STORAGE[0]}:{STORAGE[1]}
        aws s3 cp s3://data/out/a.txt -""")
    assert "['key-of-reader']\nHELLO" in said
    assert "waiting for the coordinators to boot" in said
    assert [one.profile for one in ec2.running()] == [None, "reader"]
    instances = ec2.instances()
    disks = [ec2.parameters[one.id]("BlockDeviceMappings")[0]["Ebs"] for one in instances]
    assert [(one["VolumeSize"], one.get("Throughput")) for one in disks] == [(20, None), (90, 1000)]
    assert all(one["Encrypted"] for one in disks)
    assert not any(one.public_ip for one in instances)
    [group] = instances[0].nics[0].group_set
    assert all(ec2.backend.tags[one.id]["team"] == "a, b" for one in [group, *instances])
    assert ssh_ranges(group) == {"10.0.0.0/8", "192.0.2.7/32"}
    ec2.failures["authorize_security_group_ingress"] = "AuthFailure"
    laptop.run("allhands up --ssh-from 10.0.0.0/8,172.31.0.0/16", code=1)
    ec2.failures.clear()
    laptop.run("allhands up")
    assert ssh_ranges(group) == {"10.0.0.0/8", "172.31.0.0/16"}

    database = ec2.backend.create_security_group("database", "Ours", group.vpc_id).id
    ec2.mentioned.add(("rules", database))
    laptop.run(f"""aws ec2 authorize-security-group-ingress --group-id {database} \\
        --protocol tcp --port 5432 --source-group {group.id}""")
    assert f"while {database} has a rule" in laptop.run("allhands down", code=1)
    assert not ec2.instances()
    ec2.backend.delete_security_group(group_id=database)
    laptop.run("allhands down")


def test_gpu_workers_say_why_they_do_not_join(ec2, laptop):
    before = ec2.inventory()
    setup = laptop.project / "setup"
    setup.write_text("echo no such package >&2; exit 3")
    said = laptop.run(f"{UP} --setup setup", code=1)
    assert "no such package" in said
    assert "the script of --setup has failed with status 3" in said
    assert ec2.inventory() == before

    # Our image has no driver, whatever its name says.
    laptop.run(f"{UP} --type {GPU_TYPE} --workers 0")
    scale = "allhands scale --max 1 --start-timeout 45s"
    pool = laptop.start(f"timeout --foreground {PATIENCE_SECONDS} {scale}", subprocess.PIPE)
    program = laptop.start(f"{PROGRAM} gpus")
    assert any("the image has no working GPU driver" in line for line in pool.stdout)
    laptop.lose_power()
    program.wait()
    eventually(lambda: not ec2.instances("scale"))

    # The script is as long as it may be, and takes longer than the watchdog otherwise waits.
    driver = """#!/bin/sh
        sleep 40
        cd /usr/local/bin
        echo true >nvidia-smi
        echo "echo \\$@ >/devices" >nvidia-modprobe
        chmod +x nvidia-*
        # é"""
    setup.write_text(driver.ljust(5990))
    laptop.run(f"allhands up --workers 1 --spot --setup setup --idle-timeout 30s; {PROGRAM} gpus")
    assert ec2.running("worker")[0].run("grep -x -- '-u -c 0' /devices")
    assert [one.image_id for one in ec2.instances()] == ["ami-00000000", "ami-00000001"]
    laptop.run("allhands down")


def test_cluster_survives_failed_listings(ec2, laptop):
    def fail_once_a_worker_exists(_action):
        if ec2.instances("worker"):
            ec2.failures = {"describe_instances": "Unknown"}

    ec2.after = fail_once_a_worker_exists
    laptop.run(UP)
    assert ec2.failures
    assert len(laptop.workers()) == 1
    ec2.after, ec2.failures = lambda _action: None, {}
    laptop.run("allhands down")
