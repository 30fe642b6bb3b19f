"""Gives each test a laptop and an account, and checks that the account is afterwards as before."""

import pytest

from ec2 import Ec2
from laptop import Laptop


@pytest.fixture(scope="session")
def server():
    server = Ec2()
    server.serve()
    return server


@pytest.fixture
def ec2(server):
    before = server.inventory()
    yield server
    after = server.inventory()
    server.reset()
    assert after == before


@pytest.fixture
def laptop(tmp_path):
    laptop = Laptop(tmp_path)
    yield laptop
    laptop.lose_power()
