"""The drivers and the operations of BMCs, against emulators on loopback."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import closing
from uuid import uuid4

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import Refused, UnknownObject, Unreachable
from lucos.power.bmc import drivers, ipmi, redfish, switches
from lucos.power.bmc.records import BMCS, SECOND_TRY_S, Bmc, LoginRejected
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.bmcs.emulators import PASSWORD, USER, Emulator
from support.ports import free_port
from support.simulated_agent import SimulatedAgent
from support.stock_debian import run

only_redfish = pytest.mark.parametrize("emulator", ["redfish"], indirect=True)


@pytest.fixture(params=["redfish", "ipmi"])
def emulator(request, tmp_path):
    with closing(Emulator(request.param, tmp_path / "bmc", "127.0.0.1", free_port())) as it:
        it.start()
        yield it


@pytest.fixture
def driver(emulator):
    return drivers.driver_of(emulator.protocol)


@pytest.fixture
def bmc(emulator, driver):
    return driver.probe(Bmc("h2", emulator.address, USER, PASSWORD, emulator.fingerprint)).bmc


@pytest.fixture
def agent(emulator, tmp_path, monkeypatch):
    """h1 of two simulated hosts. Both are the emulator's machine, which is on."""
    monkeypatch.setattr(drivers, "SMBIOS_UUID", tmp_path / "uuid")
    monkeypatch.setattr(switches, "call", lambda *call: drivers.use_here(call[3], ""))
    drivers.SMBIOS_UUID.write_text(f"{emulator.uuid}\n")
    (emulator.folder / "power").touch()
    with closing(SimulatedAgent(tmp_path / "sock", SchedulerSettings())) as it:
        yield it


@pytest.fixture
def call(agent, tmp_path):
    return Client(str(tmp_path / "sock")).call


def setting(emulator, **changes):
    return replace(requests.SetBmc("h2", emulator.address, USER, PASSWORD, emulator.fingerprint), **changes)


def test_only_a_machine_that_is_off_is_switched_on(emulator, driver, bmc):
    assert driver.is_on(bmc) is False
    for _ in range(2):
        driver.switch_on(bmc)
        assert driver.is_on(bmc) is True
    assert (emulator.folder / "power").read_text() == "on\n"
    assert driver.watts(bmc) == {"redfish": 212, "ipmi": None}[emulator.protocol]


def test_wrong_credentials(emulator, driver, bmc):
    for wrong in ({"password": 'a"b\\'}, {"user": "nobody"}):
        with pytest.raises(LoginRejected, match=r"BMC of h2 .* rejects"):
            driver.switch_on(replace(bmc, **wrong))
    assert not driver.is_on(bmc)


def test_a_silent_bmc_and_a_closed_port(emulator, driver, bmc, monkeypatch):
    for module in (ipmi, redfish):
        monkeypatch.setattr(module, "TIMEOUT_S", 2.0)
    with emulator.silent(), pytest.raises(Unreachable, match=r"does not answer: .*time"):
        driver.is_on(bmc)
    emulator.close()
    with pytest.raises(Unreachable, match="does not answer"):
        driver.is_on(bmc)


def test_set_list_and_remove_show_no_password(emulator, call, monkeypatch, caplog):
    shown, popen = [], subprocess.Popen
    caplog.set_level("DEBUG")
    monkeypatch.setattr(subprocess, "Popen", lambda *a, **k: shown.append((a, k)) or popen(*a, **k))
    assert call(setting(emulator)).verified
    assert call(requests.CheckBmc("h2")).on
    [row] = call(requests.Bmcs())
    assert PASSWORD[:3] not in f"{row} {shown} {caplog.text}"
    with pytest.raises(Refused, match="already the BMC of h2"):
        call(setting(emulator, node="h1"))
    call(requests.RemoveBmc("h2"))
    with pytest.raises(UnknownObject, match="h2 has no BMC"):
        call(requests.CheckBmc("h2"))


def test_the_bmc_of_another_machine_is_refused(emulator, call):
    drivers.SMBIOS_UUID.write_text(str(uuid4()))
    with pytest.raises(Refused, match=f"reports the UUID .*{emulator.uuid.hex[-12:]}, and h2"):
        call(setting(emulator))
    assert not call(requests.Bmcs())
    assert not call(setting(emulator, force=True)).verified
    (emulator.folder / "power").unlink()
    with pytest.raises(Refused, match="its machine is off"):
        call(setting(emulator, force=True))


@only_redfish
def test_only_the_pinned_certificate_gets_the_password(emulator, call):
    question = requests.BmcCertificate("h2", emulator.address)
    assert call(question) == emulator.fingerprint
    with pytest.raises(Refused, match="untrusted certificate"):
        call(setting(emulator, fingerprint=""))
    call(setting(emulator))
    assert call(question) == ""
    emulator.fingerprint = ""
    emulator.start()
    with pytest.raises(Refused, match=emulator.fingerprint):
        call(requests.CheckBmc("h2"))
    assert "GET" not in emulator.log()


@only_redfish
def test_a_changed_password_is_tried_twice_at_most(emulator, agent, call, monkeypatch):
    call(setting(emulator))
    emulator.start("changed")
    for hours, rejections in ((1, 1), (1.9, 1), (2, 2), (100, 2)):
        monkeypatch.setattr(switches, "unix_s", lambda hours=hours: hours * SECOND_TRY_S)
        for use in (switches.BmcSwitches(agent).switch_on, lambda host: switches.read_watts(agent, host)):
            with pytest.raises(LoginRejected):
                agent._in_loop(use("h2"))
        assert emulator.rejections() == rejections
    assert call(requests.Bmcs())[0].error
    emulator.start()
    assert not call(requests.CheckBmc("h2")).error


@only_redfish
def test_hosts_that_wake_one_host_at_once_try_a_changed_password_once(emulator, agent, call):
    call(setting(emulator))
    emulator.start("changed")

    async def wake():
        wakes = (switches.BmcSwitches(agent).is_on("h2") for _ in range(3))
        assert [*map(type, await asyncio.gather(*wakes, return_exceptions=True))] == [LoginRejected] * 3

    agent._in_loop(wake())
    assert emulator.rejections() == 1


@only_redfish
def test_a_host_that_dies_during_its_login_blocks_no_other(emulator, agent, call, monkeypatch):
    call(setting(emulator))
    monkeypatch.setattr(switches, "TURN_S", 0.1)

    async def wake():
        assert (await BMCS.lease("h3", 3600.0, "h2").acquire(agent)).ok
        assert await switches.BmcSwitches(agent).is_on("h2")

    agent._in_loop(wake())


@only_redfish
def test_two_simultaneous_logins_leave_no_second_try(emulator, agent, call, monkeypatch):
    call(setting(emulator))
    emulator.start("changed")

    async def log_in_twice():
        read_by_both = await switches.bmc_of(agent, "h2")
        for _ in range(2):
            with pytest.raises(LoginRejected):
                await switches.log_in(agent, read_by_both, "is_on", ["h1"])

    agent._in_loop(log_in_twice())
    later_s = switches.unix_s() + 2 * SECOND_TRY_S
    monkeypatch.setattr(switches, "unix_s", lambda: later_s)
    with pytest.raises(LoginRejected):
        agent._in_loop(switches.BmcSwitches(agent).is_on("h2"))
    assert emulator.rejections() == 2


_WAKE = """
import socket, sys, msgspec
from lucos.power.bmc import records
from lucos.power.bmc import wake_on_lan
nic = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
nic.bind(("eno1", 0x800))
bmc = wake_on_lan.identify(records.Bmc("h2", "wol://eno1"), "")
getattr(wake_on_lan, sys.argv[1])(msgspec.structs.replace(bmc, lan_address=sys.argv[2]))
print(nic.recv(1500).hex())
"""


def test_a_magic_packet_reaches_the_nic():
    def in_namespace(*words):
        cable = (
            "ip link add lan type veth peer eno1 address 02:00:00:00:00:07; ip link set eno1 up; "
            'ip address add 192.0.2.1/24 dev lan; ip link set lan up; exec "$@"'
        )
        return run(
            "unshare", "-n", "sh", "-ec", cable, "sh", sys.executable, "-c", _WAKE, *words, timeout=300
        )

    frame = in_namespace("switch_on", "192.0.2.7").strip()
    assert frame.startswith("ff" * 6)
    assert frame.endswith("ff" * 6 + "020000000007" * 16)
    with pytest.raises(RuntimeError, match="not in the subnet"):
        in_namespace("switch_on", "198.51.100.7")
    with pytest.raises(RuntimeError, match="cannot enable Wake-on-LAN for eno1"):
        in_namespace("arm", "")
