"""When something between hosts fails, `luc doctor` names it, and what it says to type mends it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import msgspec
import pytest
from live_luc import LiveLuc

from lucos.api.answers import Finding, Status, VmRow
from lucos.api.client import Client
from lucos.cli.commands.hosts.burn_in import BurnIn
from lucos.control.config import dump_config, load_config
from lucos.lab import kill_etcd, lab_shell_argv, start_agent, stop_agent
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record
from lucos.resources.schedulers.strategies import SchedulerSettings

pytestmark = pytest.mark.lab

# The table that /etc/nftables.conf of Debian makes.
TABLE = "table inet filter"
CHAIN = "add chain inet filter input { type filter hook input priority filter; }"


def type_on(luc: LiveLuc, host: str, command: str) -> None:
    subprocess.run([*lab_shell_argv(luc.name, host), "-c", command], check=True, timeout=PATIENCE_S)


def between_hosts(luc: LiveLuc, host: str = "h1") -> list[Finding]:
    """What is wrong between hosts; what is wrong with the machine under the lab is another matter."""
    said = luc.luc("doctor", "-o", "json", host=host).stdout
    findings = msgspec.json.decode(said, type=list[Finding])
    assert {"clocks", "versions"} <= {finding.check for finding in findings}
    return [f for f in findings if f.check in ("network", "mtu") and f.status is not Status.OK]


@pytest.fixture
def firewall(luc: LiveLuc) -> Iterator[str]:
    """h2 has a firewall; the value begins rules for what h1 sends there."""
    type_on(luc, "h2", f"nft 'add {TABLE}; {CHAIN}'")
    yield f"nft add rule inet filter input ip saddr {luc.host('h1').address}"
    type_on(luc, "h2", f"nft delete {TABLE}")


@pytest.mark.slow
def test_a_port_that_a_firewall_closes_is_named_and_opened(luc: LiveLuc, firewall: str) -> None:
    assert between_hosts(luc) == []
    type_on(luc, "h2", f"{firewall} tcp dport 7412 drop")
    type_on(luc, "h2", f"{firewall} udp dport 4789 drop")
    for asked in ("h1", "h2"):
        (found,) = between_hosts(luc, asked)
        assert found.node == "h2"
        assert found.text == "h1 does not reach 7412/tcp (no answer), 4789/udp (nothing comes)"
    type_on(luc, "h2", found.fix)
    assert between_hosts(luc) == []


def test_a_way_that_loses_long_packets_is_named(luc: LiveLuc, firewall: str) -> None:
    type_on(luc, "h2", f"{firewall} udp dport 4789 meta length gt 1350 drop")
    (found,) = between_hosts(luc)
    assert (found.node, found.check) == ("h2", "mtu")
    assert "packets from h1 of more than 1280 bytes are lost" in found.text


@pytest.mark.slow
def test_hosts_and_vms_are_listed_when_most_of_the_registry_is_lost(luc: LiveLuc) -> None:
    before = luc.where()
    for host in ("h2", "h3"):
        kill_etcd(luc.name, host)
    gone = ", ".join(luc.host(host).address for host in ("h2", "h3"))
    for listing in (("node", "ls"), ("ps", "-o", "json")):
        ran = luc.luc(*listing)
        assert ran.returncode == 0
        assert ran.stderr.startswith(f"warning: 2 of 3 members of the registry do not answer ({gone})")
        assert ran.stderr.count("\n") == 1
    assert {row.id: row.node for row in msgspec.json.decode(ran.stdout, type=list[VmRow])} == before
    refused = luc.luc("stop", "live.c")
    assert refused.returncode == 4
    assert gone in refused.stderr
    assert "hint: luc doctor" in refused.stderr


@pytest.mark.slow
def test_all_hosts_confirm_a_denied_network(luc: LiveLuc) -> None:
    def pending() -> list[str]:
        return msgspec.json.decode(luc.luc("network", "show", "-o", "json").stdout)["pending"]

    for verb, denied in (("deny", True), ("allow", False)):
        assert ("203.0.113.0/24" in luc.luc("network", verb, "203.0.113.0/24").stdout) == denied
        wait_until(lambda: not pending(), PATIENCE_S, "all hosts to load the rules", poll_s=2.0)


@pytest.fixture(scope="module")
def _no_scheduler(luc_of_three: LiveLuc) -> Iterator[None]:
    """A lab host has one core, which the test guests overload. A scheduler would keep migrating them."""
    luc = luc_of_three
    paths = {host: read_record(luc.name).host(host).root_dir / "etc/luc/agent.toml" for host in luc.nodes()}
    usual = load_config(paths["h1"]).scheduler

    def use(scheduler: SchedulerSettings) -> None:
        for host, path in paths.items():
            path.write_text(dump_config(msgspec.structs.replace(load_config(path), scheduler=scheduler)))
            stop_agent(luc.name, host)
            start_agent(luc.name, host)
        luc.wait_calm()

    use(SchedulerSettings("none"))
    yield
    use(usual)


def burn_in(luc: LiveLuc) -> set[tuple[str, str, Status]]:
    findings = BurnIn(Client(luc.host("h1").socket), print).run()
    print(*findings, sep="\n")
    assert "burn-in" not in luc.luc("ps", "--all").stdout + luc.luc("trash", "ls").stdout
    return {(finding.node, finding.check, finding.status) for finding in findings}


@pytest.mark.slow
@pytest.mark.usefixtures("_no_scheduler")
def test_burn_in_measures_each_host_and_leaves_nothing(luc: LiveLuc) -> None:
    found = burn_in(luc)
    assert {status for *_, status in found} == {Status.OK}
    assert {"boot", "restore"} <= {check for _, check, _ in found}
    for check in ("migration", "disk speed", "network speed"):
        assert {(host, check, Status.OK) for host in ("h1", "h2", "h3")} <= found


@pytest.mark.slow
@pytest.mark.usefixtures("_no_scheduler")
def test_burn_in_finds_a_link_that_drops_long_packets(luc: LiveLuc, firewall: str) -> None:
    type_on(luc, "h2", f"{firewall} udp dport 4789 meta length gt 1000 drop")
    assert {it for it in burn_in(luc) if it[2] is not Status.OK} == {("h2", "network speed", Status.ERROR)}
