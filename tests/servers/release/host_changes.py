"""Stock servers get new addresses and reboot, while a replicated guest writes."""

from __future__ import annotations

import re
import subprocess
import time
from contextlib import contextmanager

from machines import NETWORK
from test_strangers import line_to_join
from witness import VE, VM, wait, wait_for_replica, wait_for_writes, wait_redundant

from lucos.api import requests
from servers import figures
from support.stock_debian import newest_package, with_package


def renumber(machine, number, keep_old=False):
    old, new = machine.address, f"{NETWORK}.{number}"
    settings = machine.root / "etc/systemd/network/10-host0.network"
    lines = f"Address={old}/24\n" * keep_old + f"Address={new}/24\n"
    settings.write_text(re.sub(r"(Address=.*\n)+", lines, settings.read_text()))
    machine.sh("networkctl reload")
    machine.address = new

    def applied():
        found = machine.sh("ip -4 -o address show host0")
        return f"{new}/" in found and len(found.splitlines()) == 1 + keep_old

    wait(applied, "the new address")
    return new


def wait_for_addresses(servers, names):
    wanted = {name: (servers.machines[name].address, "alive") for name in names}

    def listed(asked):
        return {row.name: (row.address, row.status) for row in servers.client(asked).call(requests.Nodes())}

    wait(lambda: all(listed(name) == wanted for name in names), "the new addresses")


@contextmanager
def losing_nothing(servers, what, hosts, reboots=False):
    observer, boots, began_s = servers.observer, servers.boots(), time.time()
    yield
    took_s = time.time() - began_s
    wait_for_addresses(servers, [*servers.machines][:hosts])
    wait_for_writes(servers)
    if hosts > 1:
        wait_for_replica(servers)
    same = servers.boots() == boots
    gap_s = observer.flush_gap_s(VM, began_s)
    figures.append(f"{what}: {took_s:.0f} s, no flush for {gap_s:.1f} s" + ", a failover" * (not same))
    assert same or reboots
    assert not [*observer.ran_twice, *observer.ledger.damaged, *observer.ledger.setbacks()]


def join(servers, name, *options):
    """For some seconds after a change of address, the earlier hosts' stores do not reach each other."""
    h1 = servers.machines["h1"]
    wait(lambda: "does not answer" not in h1.sh("luc doctor --all || true"), "the stores' reconnection")
    said = servers.luc(name, *line_to_join(servers), *options)
    assert not re.search(
        r"does not answer|too old|registry +(warning|error) +(the registry|only one)", said
    ), said


def test_the_only_host_after_its_address_has_changed(servers):
    h1 = servers.machines["h1"]
    servers.init("h1")
    servers.luc("h1", "image import debian.qcow2 --name mini")
    (h1.root / "root/shop.luc").write_text(VE)
    servers.watch([VM])
    servers.luc("h1", "run shop.luc")
    wait_for_writes(servers)
    with losing_nothing(servers, "the only host", 1):
        new = renumber(h1, 11)
        h1.sh("systemctl restart luc-agent")
        wait(lambda: "luc host readdress ADDRESS" in h1.sh("luc ps 2>&1 || true"), "the agent's advice")
        servers.luc("h1", "host readdress --yes", new)


def test_each_host_of_a_pair_with_both_addresses(servers):
    join(servers, "h2", "--site lyon")  # WireGuard connects the sites
    servers.luc("h1", "apply shop.luc --yes")  # the VM started on a single host, without replication
    wait_for_replica(servers)
    assert "--downtime" in servers.refused("h2", "host reboot h1 --yes")
    for name, number in (("h2", 12), ("h1", 21)):
        with losing_nothing(servers, f"{name} of two", 2):
            new = renumber(servers.machines[name], number, keep_old=True)
            servers.luc(name, "host readdress --yes", new)
            renumber(servers.machines[name], number)


def test_a_witness_before_its_address_changes(servers):
    join(servers, "h3", "--witness")
    wait_redundant(servers)
    with losing_nothing(servers, "the witness", 3):
        assert "as soon as it has" in servers.luc("h3", f"host readdress --yes {NETWORK}.13")
        renumber(servers.machines["h3"], 13)
        wait_for_addresses(servers, servers.machines)
    wait_redundant(servers)


def test_all_hosts_at_once(servers):
    with losing_nothing(servers, "all hosts", 3, reboots=True):
        words = [f"{name}={renumber(it, 30 + int(name[1]))}" for name, it in servers.machines.items()]
        assert "waits for a quorum" in servers.refused("h1", "host readdress --yes", *words)
        for name in ("h2", "h3"):
            servers.luc(name, "host readdress --yes", *words)
    wait_redundant(servers)
    wait(lambda: not servers.troubles("h2") & {"network", "encryption", "certificates"}, "working tunnels")


def test_the_guests_host_reboots(servers):
    host = servers.machines[servers.where()[VM]]
    command = servers.machines["h3"].command("luc", "host", "reboot", host.name, "--yes")
    with losing_nothing(servers, "a reboot", 3), subprocess.Popen(command) as process:
        try:
            wait(lambda: host.init is None or process.poll() is not None, "the shutdown")
            assert process.poll() is None
            host.cut()  # these machines stay off when they reboot
            assert "luc host reboot runs on h3" in servers.refused("h3", "host reboot h3 --yes")
            host.start()
            wait(lambda: process.poll() is not None, "the host's return")
        finally:
            process.kill()
    assert process.returncode == 0
    assert not any(row.draining for row in servers.client("h3").call(requests.Nodes()))


def test_a_voter_whose_command_is_killed(servers):
    host = servers.machines[servers.where()[VM]]
    with losing_nothing(servers, "the guest's voter, interrupted", 3):
        new = renumber(host, 42, keep_old=True)
        host.sh(
            f"luc host readdress --yes {new} & "
            f"while kill -0 $! && ! grep -qF {new} /etc/luc/agent.toml; do sleep 0.05; done; kill -9 $!"
        )
        servers.luc(host.name, "host readdress --yes", new)
        renumber(host, 42)
    wait_redundant(servers)


def test_a_host_without_a_vote_moves_invites_and_stays_listed_when_dead(servers, pytestconfig):
    layers = with_package(newest_package(), pytestconfig.getoption("debian"))
    h4 = servers.machines["h4"] = servers.bed.up(4, layers)[3]
    join(servers, "h4")
    assert not (h4.root / "etc/luc/ca.key").exists()
    with losing_nothing(servers, "a host without a vote", 4):
        servers.luc("h4", "host readdress --yes", renumber(h4, 14))
    assert "luc join" in servers.luc("h4", "cluster invite")
    h4.cut()
    h1 = servers.machines["h1"]
    for lost in ((), ("h2", "h3")):  # with and without a quorum
        for name in lost:
            servers.machines[name].cut()
        h1.sh("systemctl restart luc-agent")
        wait(lambda: re.search(r"h4 .*dead", h1.sh("luc host ls || true")), "the dead host's row")
