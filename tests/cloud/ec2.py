"""moto on loopback, with a machine behind each instance.

This adds what EC2's reference describes and moto lacks: partial orders, client tokens, new ids that
are unknown at first, short pages, firewalls that are in use, and what powering off does.
"""

import base64
import itertools
import logging
import os
import platform
import re
import subprocess
import threading
import time
from ipaddress import ip_network

from moto.core import DEFAULT_ACCOUNT_ID
from moto.core.responses import ActionResult
from moto.core.serialize import EC2Serializer
from moto.core.types import Base64EncodedString
from moto.ec2.exceptions import EC2ClientError
from moto.ec2.models import ec2_backends, elastic_network_interfaces
from moto.ec2.models.amis import Ami
from moto.ec2.responses import EC2Response
from moto.server import ThreadedMotoServer
from moto.servicequotas.exceptions import NoSuchResource
from moto.servicequotas.responses import ServiceQuotasResponse

from machine import METADATA, Machine
from services import Metadata, Prices, serve

REGION = "eu-central-1"
NO_CAPACITY = "InsufficientInstanceCapacity"
USER_DATA_BYTES_MAX = 16 * 1024
UNKNOWN_SECONDS_MAX = 20
IS_ARM = platform.machine() == "aarch64"
IMAGES = {
    "099720109477": "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-any-server-20260101",
    "amazon": f"Deep Learning{' ARM64' * IS_ARM} Base OSS Nvidia Driver GPU AMI (Ubuntu 24.04) 1",
}
#: Where machines reach moto, for S3.
STORAGE = "198.18.0.1", 5000

hosts = itertools.count(10)


def new_public_address():
    return str(ip_network("198.18.0.0/16")[next(hosts)])


def new_private_address(subnet="172.31.0.0/20"):
    return str(ip_network(subnet)[next(hosts)])


def answer_shortages_with_status_500():
    """EC2 does that, which makes the command repeat the request."""
    original = EC2Serializer._serialized_error_to_response

    def respond(serializer, response, error, *rest):
        response = original(serializer, response, error, *rest)
        return {**response, "status_code": 500} if error.code == NO_CAPACITY else response

    EC2Serializer._serialized_error_to_response = respond


class Ec2:
    def __init__(self):
        os.environ["MOTO_EC2_LOAD_DEFAULT_AMIS"] = "false"
        self.backend = ec2_backends[DEFAULT_ACCOUNT_ID][REGION]
        for number, (owner, name) in enumerate(IMAGES.items()):
            image = f"ami-{number:08}"
            self.backend.amis[image] = Ami(
                self.backend,
                image,
                name=name,
                owner_id=owner,
                architecture="arm64" if IS_ARM else "x86_64",
                public=True,
            )
        company = self.backend.create_vpc("172.31.0.0/16")
        subnet = self.backend.create_subnet(
            company.id, "172.31.64.0/20", availability_zone=f"{REGION}a"
        )
        subnet.default_for_az = subnet.map_public_ip_on_launch = False
        self.private_subnet = subnet.id
        self.lock = threading.RLock()
        self.machines = {}
        self.orders = {}
        self.mentioned = set()
        self.reset()

    def reset(self):
        self.quota = self.zone_capacity = 99
        #: What Service Quotas tells. EC2 itself goes by `quota`, which counts machines.
        self.vcpus = None
        self.sold_out = set()
        #: The code with which each of these actions fails.
        self.failures = {}
        #: The parameters of the order of each instance.
        self.parameters = {}
        self.after = lambda _action: None
        for instance in self.instances():
            instance.terminate()
        while self.machines:
            self.machines.popitem()[1].remove()

    def serve(self):
        # These fail outside the machines' namespace. Packets for private addresses go nowhere.
        for words in (
            "address add 198.18.0.1/16",
            f"address add {METADATA}/32",
            "route add 172.31.0.0/16 via 198.18.0.2",
        ):
            subprocess.run(["ip", *words.split(), "dev", "machines"], check=True)
        serve(Metadata, (METADATA, 80), self.machines)
        serve(Prices, ("127.0.0.1", 5001))
        ServiceQuotasResponse.get_service_quota = lambda request: self.tell_quota(request)
        elastic_network_interfaces.random_public_ip = new_public_address
        answer_shortages_with_status_500()
        for name in dir(self):
            if name.startswith("on_"):
                self.intercept(name.removeprefix("on_"))
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        ThreadedMotoServer("127.0.0.1", 5000).start()
        ThreadedMotoServer(*STORAGE).start()

    def tell_quota(self, request):
        if self.vcpus is None:
            raise NoSuchResource
        name = f"Quota {request._get_param('QuotaCode')}"
        return ActionResult({"Quota": {"QuotaName": name, "Value": float(self.vcpus)}})

    def intercept(self, action):
        original = getattr(EC2Response, action)

        def handle(request):
            get = request._get_param

            def proceed(**changed):
                request._get_param = lambda key, *a, **k: changed.get(key) or get(key, *a, **k)
                return original(request)

            with self.lock:
                self.instances()
                if code := self.failures.get(action):
                    raise EC2ClientError(code, "The test has said so.")
                if get("DryRun"):
                    return proceed()
                response = getattr(self, f"on_{action}")(get, proceed)
                self.after(action)
                return response

        setattr(EC2Response, action, handle)

    def instances(self, name="", states=("running", "stopped")):
        """Those whose names begin with `name`, after noticing which have powered off."""
        with self.lock:
            for one in self.backend.all_instances():
                if one.is_running() and not self.machines[one.id].is_on():
                    getattr(one, one.instance_initiated_shutdown_behavior)()
            return [
                one
                for one in self.backend.all_instances()
                if one._state.name in states
                and self.backend.tags[one.id]["allhands-name"].startswith(name)
            ]

    def running(self, name=""):
        return [self.machines[one.id] for one in self.instances(name, ["running"])]

    def inventory(self):
        instances = {one.id for one in self.instances()}
        groups = {one.id for one in self.backend.describe_security_groups()}
        return instances.union(groups, self.backend.volumes, self.backend.enis)

    def is_first_mention(self, *what):
        is_first = what not in self.mentioned
        self.mentioned.add(what)
        return is_first

    def on_create_security_group(self, _get, proceed):
        return proceed()

    def on_authorize_security_group_ingress(self, get, proceed):
        if self.is_first_mention("rules", get("GroupId")):
            raise EC2ClientError("InvalidGroup.NotFound", "The security group does not exist")
        return proceed()

    def on_run_instances(self, get, proceed):
        if created := self.orders.get(get("ClientToken")):
            return ActionResult({"Instances": created})
        [interface] = get("NetworkInterfaces")
        if self.is_first_mention("machines", *interface["Groups"]):
            raise EC2ClientError("InvalidGroup.NotFound", "The security group does not exist")
        if get("InstanceMarketOptions.MarketType"):
            assert get("InstanceMarketOptions.SpotOptions.SpotInstanceType") == "one-time"
            assert get("InstanceInitiatedShutdownBehavior") == "terminate"
        is_burstable = re.match(r"t[2-9]", get("InstanceType"))
        assert get("CreditSpecification.CpuCredits") == ("standard" if is_burstable else None)
        user_data = base64.b64decode(get("UserData"))
        assert len(user_data) <= USER_DATA_BYTES_MAX
        running = self.instances(states=["running"])
        if len(running) + int(get("MaxCount")) > self.quota:
            raise EC2ClientError("VcpuLimitExceeded", "You have requested more vCPU capacity.")
        taken = sum(one.nics[0].subnet.id == interface["SubnetId"] for one in running)
        count = min(int(get("MaxCount")), self.zone_capacity - taken)
        if count < int(get("MinCount")) or get("InstanceType") in self.sold_out:
            raise EC2ClientError(NO_CAPACITY, "Insufficient capacity.")
        created = self.orders[get("ClientToken")] = []
        subnet = self.backend.get_subnet(interface["SubnetId"]).cidr_block
        for _ in range(count):
            own = {"PrivateIpAddress": new_private_address(subnet), **interface}
            [instance] = proceed(MinCount=1, NetworkInterfaces=[own]).result.instances
            self.machines[instance.id] = Machine(user_data.decode(), get("IamInstanceProfile.Name"))
            self.parameters[instance.id] = get
            self.boot(instance)
            created.append(instance)
        # The command repeats the request after this code, as it does after a lost response.
        raise EC2ClientError("Throttling", "The machines exist nevertheless.")

    def boot(self, instance):
        # The metadata service needs a second address, even where EC2 tells none.
        public = instance.public_ip or new_public_address()
        self.machines[instance.id].boot(instance.private_ip, public)

    def on_get_console_output(self, get, _proceed):
        console = self.machines[get("InstanceId")].console()
        return ActionResult({"Output": Base64EncodedString.from_raw_string(console)})

    def on_describe_instances(self, _get, proceed):
        page = proceed(MaxResults=2).result

        def is_known(reservation):
            age = time.monotonic() - self.machines[reservation.instances[0].id].created_at
            return not self.is_first_mention(reservation.id) or age > UNKNOWN_SECONDS_MAX

        known = list(filter(is_known, page["Reservations"]))
        return ActionResult({**page, "Reservations": known})

    def on_start_instances(self, get, proceed):
        response = proceed()
        for one in get("InstanceIds"):
            self.boot(self.backend.get_instance(one))
        return response

    def on_terminate_instances(self, get, proceed):
        for one in get("InstanceIds"):
            self.machines[one].kill()
        return proceed()

    def on_delete_security_group(self, get, proceed):
        used = {group.id for one in self.instances() for group in one.nics[0].group_set}
        for group in self.backend.describe_security_groups():
            sources = {rule.source_group.get("GroupId") for rule in group.ingress_rules}
            used |= sources - {group.id}
        if get("GroupId") in used:
            raise EC2ClientError("DependencyViolation", "The group has a dependent object")
        return proceed()
