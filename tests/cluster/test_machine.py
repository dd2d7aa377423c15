"""What luc cluster create detects on a host, and the systemd units that it writes without a package."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from lucos.cluster.join import host_detection, setup, systemd
from lucos.cluster.join.host_detection import candidates
from lucos.common.child_processes import ProgramResult
from lucos.common.errors import InputError


def link(name: str, *addresses: str, **more: Any) -> dict[str, Any]:
    """As `ip -j address` shows it."""
    shown = [address.split("/") for address in addresses]
    return {
        "ifname": name,
        "addr_info": [{"local": a, "prefixlen": int(p), "scope": "global", **more} for a, p in shown],
    }


LOOPBACK = {"ifname": "lo", "addr_info": [{"local": "127.0.0.1", "prefixlen": 8, "scope": "host"}]}
ETH0 = link("eth0", "192.0.2.5/24", "2001:db8::5/64")
ETH1 = link("eth1", "198.51.100.5/24")
VIRBR0 = link("virbr0", "192.168.122.1/24")
IPV4 = {"dst": "default", "gateway": "192.0.2.1", "dev": "eth0"}
IPV6 = {"dst": "default", "gateway": "fe80::1", "dev": "eth0", "metric": 1024}


@pytest.mark.parametrize(
    ("routes", "links", "found"),
    [
        pytest.param([IPV4, IPV6], [LOOPBACK, VIRBR0, ETH1, ETH0], ["192.0.2.5"], id="the default route's"),
        pytest.param(
            [IPV4, {**IPV4, "dev": "eth1", "gateway": "198.51.100.1"}],
            [ETH0, ETH1],
            ["192.0.2.5", "198.51.100.5"],
            id="two equal routes",
        ),
        pytest.param(
            [{**IPV4, "metric": 200}, {**IPV4, "dev": "eth1", "gateway": "198.51.100.1", "metric": 100}],
            [ETH0, ETH1],
            ["198.51.100.5"],
            id="the preferred route's",
        ),
        pytest.param(
            [IPV4], [link("eth0", "10.0.0.5/8", "192.0.2.5/24")], ["192.0.2.5"], id="the gateway's network"
        ),
        pytest.param(
            [{**IPV4, "prefsrc": "192.0.2.77"}], [ETH0], ["192.0.2.77"], id="the route's own source"
        ),
        pytest.param([IPV6], [LOOPBACK, ETH0], ["2001:db8::5"], id="IPv6 alone"),
        pytest.param([IPV6], [link("eth0", "2001:db8::6/64", temporary=True)], [], id="none that lasts"),
        pytest.param([], [LOOPBACK, VIRBR0, ETH1], ["198.51.100.5"], id="no route"),
        pytest.param([], [LOOPBACK, VIRBR0], [], id="no network"),
    ],
)
def test_the_address_of_a_host(routes: list[Any], links: list[Any], found: list[str]) -> None:
    assert candidates(routes, links) == found


@pytest.mark.parametrize(("said", "name"), [("Web-1.example.org", "web-1"), ("h1", "h1")])
def test_a_host_is_called_as_the_machine_is(said: str, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_detection.socket, "gethostname", lambda: said)
    assert host_detection.find_name() == name


def test_a_host_may_be_typed_in_capitals() -> None:
    assert setup.complete(setup.SetupOptions("H1", listen="192.0.2.1")).node == "h1"


def test_a_host_without_a_name_needs_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_detection.socket, "gethostname", lambda: "localhost.localdomain")
    with pytest.raises(InputError) as caught:
        host_detection.find_name()
    assert "--host h1" in caught.value.hint


def test_units_that_no_package_brought_start_this_installation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    packaged, own = tmp_path / "usr", tmp_path / "etc"
    packaged.mkdir()
    own.mkdir()
    (packaged / "luc-registry.service").touch()
    monkeypatch.setattr(systemd, "_PACKAGED", (packaged,))
    monkeypatch.setattr(systemd, "_OWN", own)
    asked: list[list[str]] = []

    def run(*command: str, **_: Any) -> ProgramResult:
        asked.append([*command])
        return ProgramResult(0, "", "")

    monkeypatch.setattr(systemd, "run_program", run)
    systemd.install()
    written = {unit.name for unit in own.iterdir()}
    assert written >= {"luc-agent.service", "luc-disks.service"}
    assert "luc-registry.service" not in written, "the package's own is used"
    program = Path(sys.executable).with_name("luc")
    assert f"ExecStart={program} agent --config" in (own / "luc-agent.service").read_text()
    assert f"ExecStart={sys.executable} -m lucos" in (own / "luc-disks.service").read_text()
    for target in ("reboot", "poweroff"):
        assert "JobTimeoutSec=infinity" in (own / f"{target}.target.d/luc-guests.conf").read_text()
    # The program may be in somebody's home.
    assert not any("ProtectHome" in unit.read_text() for unit in own.glob("*.service"))
    assert not any("/opt/luc" in unit.read_text() for unit in own.glob("*.service"))
    assert asked == [["systemctl", "daemon-reload"]]
