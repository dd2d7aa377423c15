"""Seven stock servers behind emulated BMCs follow the load, while a replicated guest writes.

h1 to h5 keep the registry and the images. Only h6 (Redfish) and h7 (IPMI) can hold a large VM.
"""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack, closing, contextmanager
from uuid import UUID

import machines
import pytest
import tomlkit
from upgrade_command import LONG_S, later_package
from witness import VE, VM, wait, wait_for_writes

from lucos.api import requests
from lucos.model.energy import PowerDraw, WattsSource
from servers import Servers, figures
from support.bmcs.emulators import PASSWORD, USER, Emulator
from support.stock_debian import newest_package, run, with_package

SLEEPERS = ("h6", "h7")
LARGE = '[ve]\nname = "{}"\nimage = "mini"\n\n[[vm]]\nname = "vm"\nmemory_mib = 640\n'
BUSY = '[ve]\nname = "busy"\nimage = "mini"\n\n[[vm]]\nname = "vm"\nmemory_mib = 96\n'


@pytest.fixture(scope="module")
def servers(bed, pytestconfig):
    it = Servers(bed, bed.up(7, with_package(newest_package(), pytestconfig.getoption("debian"))))
    it.set_up()
    for name, machine in it.machines.items():
        file = machine.root / "etc/luc/agent.toml"
        config = tomlkit.parse(file.read_text())
        config.setdefault("host", {}).update(cpus=1, memory_mib=1024 if name in SLEEPERS else 512)
        file.write_text(tomlkit.dumps(config))
        machine.sh("systemctl restart luc-agent")
    home = it.machines["h1"].root / "root"
    for name, text in {"shop.luc": VE, "password": PASSWORD, "changed": "changed"}.items():
        (home / name).write_text(text)
    (home / "busy.luc").write_text(BUSY)
    for name in ("one", "two"):
        (home / f"{name}.luc").write_text(LARGE.format(name))
    it.wait_calm(hosts=7)
    it.watch([VM])
    it.luc("h1", "run shop.luc")
    return it


@pytest.fixture(scope="module")
def bmcs(servers, tmp_path_factory):
    found, bed = {}, servers.bed
    tool = f"{sys.executable} {machines.__file__} --bed {bed.name}"
    with ExitStack() as stack:
        for port, (name, protocol) in enumerate({"h5": "ipmi", "h6": "redfish", "h7": "ipmi"}.items(), 6230):
            found[name] = Emulator(
                protocol,
                tmp_path_factory.mktemp(name),
                f"{machines.NETWORK}.254",
                port,
                UUID((servers.machines[name].root / "etc/product_uuid").read_text().strip()),
                servers.outside(),
                is_on=f'grep -qs machine={bed.name}-{name} "/proc/$(cat {bed.folder}/{name}/pid)/cmdline"',
                on=f"flock -no lock {tool} boot {name} >>log 2>&1 &",
                off=f"{tool} cut {name} >>log 2>&1 &",
            )
            stack.enter_context(closing(found[name])).start()
        run(*servers.outside("ip", "link", "set", "lo", "up"))
        yield found


@contextmanager
def losing_nothing(servers, what, failover=False):
    wait_for_writes(servers)
    observer, boots, began_s = servers.observer, servers.boots(), time.time()
    yield
    took_s = time.time() - began_s
    wait_for_writes(servers)
    wait(lambda: not servers.ps()[VM].at_risk, "a replica in sync")
    figures.append(f"{what}: {took_s:.0f} s, no flush for {observer.flush_gap_s(VM, began_s):.1f} s")
    assert (servers.boots() != boots) == failover
    assert not [*observer.ran_twice, *observer.ledger.damaged, *observer.ledger.setbacks()]


def states(servers):
    return {row.name: row.status for row in servers.client("h1").call(requests.Nodes())}


def alerts(servers, host):
    return str([row for row in servers.client("h1").call(requests.Alerts()) if row.subject == host] or "")


def wait_asleep(servers):
    for host in SLEEPERS:
        wait(lambda it=host: not servers.machines[it].init and states(servers)[it] == "asleep", f"{host} off")


def set_bmc(host, bmc, file="password"):
    return f"host bmc set {host} {bmc.address} --user {USER} --secret-file {file}"


def move_writer(servers, host):
    if servers.where()[VM] != host:
        servers.luc("h1", "migrate", VM, host)
    wait(lambda: not servers.ps()[VM].at_risk, "a replica in sync")


def test_bmcs_are_checked_when_they_are_set(servers, bmcs):
    assert bmcs["h6"].fingerprint in servers.refused("h1", set_bmc("h6", bmcs["h6"]), "</dev/null")
    assert "cannot enable Wake-on-LAN" in servers.refused("h1", "host bmc set h6 wol://host0")
    for host in SLEEPERS:
        assert "rejects the user" in servers.refused("h1", set_bmc(host, bmcs[host], "changed"), "--yes")
        assert "power is on" in servers.luc("h1", set_bmc(host, bmcs[host]), "--yes")
    assert "212 W" in servers.luc("h6", "host bmc check h6")
    assert bmcs["h6"].rejections() == 1


def test_each_host_proves_that_it_wakes(servers, bmcs):
    assert "stays on" in servers.refused("h1", "host power off --yes h2")
    move_writer(servers, "h6")
    for host in SLEEPERS:
        with losing_nothing(servers, f"{host} off and on"):
            servers.luc("h1", "host power off --yes", host)
            assert not servers.machines[host].init
            assert "needs its BMC" in servers.refused("h1", "host bmc rm", host)
            servers.luc("h2", "host power on", host)
        assert servers.client("h1").call(requests.HostPowerStatus(host))[0].proved


def test_the_meter_reads_the_bmc(servers, bmcs):
    def drawn():
        return {row.node: row.power for row in servers.client("h1").call(requests.Energy())}

    wait(lambda: drawn()["h6"] == PowerDraw(212, WattsSource.BMC), "the watts of h6")
    wait(lambda: drawn()["h7"], "the watts of h7")
    assert drawn()["h7"].source is not WattsSource.BMC


def test_hosts_go_off_at_low_load(servers, bmcs):
    move_writer(servers, "h7")
    with losing_nothing(servers, "two hosts go off"):
        servers.luc("h1", "power-saving on --idle 15")
        wait_asleep(servers)
    assert not any(alerts(servers, host) for host in SLEEPERS)
    figures.append(servers.luc("h1", "energy"))


def test_a_new_ca_reaches_sleeping_hosts(servers, bmcs):
    def authorities():
        return {(machine.root / "etc/luc/ca.pem").read_text() for machine in servers.machines.values()}

    before = authorities()
    with losing_nothing(servers, "a CA rotation"):
        said = servers.luc("h1", "keys renew --authority", timeout_s=LONG_S)
    assert "waking h6" in said
    assert "none accepts the old ones" in said
    wait_asleep(servers)
    assert len(authorities() - before) == len(authorities()) == 1


def test_an_upgrade_reaches_sleeping_hosts(servers, bmcs, tmp_path):
    later = later_package(servers, tmp_path, "next")
    with losing_nothing(servers, "an upgrade"):
        servers.luc("h1", "cluster upgrade next.deb", timeout_s=LONG_S)
    for machine in servers.machines.values():
        assert later in (machine.root / "opt/luc/src/lucos/__init__.py").read_text()
    wait_asleep(servers)


def test_hosts_follow_the_load(servers, bmcs):
    with losing_nothing(servers, "two starts wake two hosts"):
        for name in ("one", "two"):
            servers.luc("h1", f"run {name}.luc")
        assert {servers.where()[vm] for vm in ("one.vm", "two.vm")} == {*SLEEPERS}
    with losing_nothing(servers, "the load falls"):
        for name in ("one", "two"):
            servers.luc("h1", "rm --yes", name)
        wait_asleep(servers)


def test_cpu_load_wakes_a_host(servers, bmcs):
    with losing_nothing(servers, "CPU load wakes a host"):
        servers.luc("h1", "run busy.luc")
        servers.luc("h1", "power-saving on --cpu-pct 15")
        servers.luc("h1", "load busy cpu:100")
        wait(lambda: "alive" in map(states(servers).get, SLEEPERS), "a host for the load")
        assert any("CPU load" in row.cause for row in servers.client("h1").call(requests.HostPowerStatus()))
    servers.luc("h1", "rm --yes busy")
    servers.luc("h1", "power-saving on --cpu-pct 85")
    wait_asleep(servers)


def test_another_host_wakes_after_a_wrong_password(servers, bmcs):
    bmcs["h6"].start("changed")
    with losing_nothing(servers, "a wrong password"):
        servers.luc("h1", "run one.luc")
        assert servers.where()["one.vm"] == "h7"
        for asked in ("h2", "h3"):
            assert "rejects the user" in servers.refused(asked, "host power on h6")
        wait(lambda: "rejects the user" in alerts(servers, "h6"), "the alert")
        assert bmcs["h6"].rejections() == 1
        servers.luc("h1", set_bmc("h6", bmcs["h6"], "changed"))
        servers.luc("h1", "host power on h6")
        servers.luc("h1", "rm --yes one")
    wait_asleep(servers)


def test_a_silent_bmc(servers, bmcs):
    with losing_nothing(servers, "a silent BMC"):
        with bmcs["h7"].silent():
            assert f"({bmcs['h7'].address}) does not answer" in servers.refused("h1", "host power on h7")
            wait(lambda: "does not answer" in alerts(servers, "h7"), "the alert")
        servers.luc("h1", "host power on h7")
    wait_asleep(servers)


def test_a_host_dies_while_others_sleep(servers, bmcs):
    move_writer(servers, "h5")
    cut = f"ipmi-chassis -D LAN_2_0 -W opensesspriv -l operator -h {bmcs['h5'].host}:{bmcs['h5'].port}"
    with losing_nothing(servers, "the writer's host dies", failover=True):
        run(*servers.outside(*cut.split(), "-u", USER, "-p", PASSWORD, "--chassis-control=power-down"))
        wait(lambda: states(servers)["h5"] == "dead", "the failure")
        wait(lambda: "alive" in map(states(servers).get, SLEEPERS), "a replacement")
        wait(lambda: alerts(servers, "h5"), "the alert")


def test_only_the_registry_has_the_password(servers, bmcs):
    shown = servers.machines["h1"].sh(
        "journalctl -b; luc audit -o json; luc operation ls -o json; luc events; luc host bmc ls -o json; "
        "luc doctor --bundle; tar -xOf luc-*.tar.gz"
    )
    assert "setbmc" in shown
    assert PASSWORD[:5] not in shown
