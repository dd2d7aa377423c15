"""Servers that leave, come back, and are turned away, after the story of the first three."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from lucos.api import requests
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers

DROP = (
    "add table inet t; add chain inet t i { type filter hook input priority 0; }; "
    "add rule inet t i tcp dport 7413 drop"
)


def line_to_join(servers: Servers) -> list[str]:
    """The words after `luc` in an invitation. If h1 cannot invite, its hint names the host that can."""
    said = servers.machines["h1"].sh("luc cluster invite 2>&1 || true")
    if named := re.search(r"type luc cluster invite on (\w+)", said):
        said = servers.luc(named[1], "invite")
    line = said.splitlines()[-1].split()
    assert line[:2] == ["luc", "join"], said
    return line[1:]


def statuses(servers: Servers) -> dict[str, str]:
    return {node.name: node.status for node in servers.client("h1").call(requests.Nodes())}


def test_a_server_leaves_and_what_is_typed_wrong_does_not_bring_it_back(servers: Servers) -> None:
    servers.luc("h1", "node", "drain", "h3")
    servers.luc("h3", "backup target add usb /mnt/usb")
    said = servers.luc("h3", "leave", "--yes")
    assert "h3 left its cluster" in said
    assert "usb: no other host can open /mnt/usb" in said
    servers.luc("h1", "backup target rm usb --yes")
    assert statuses(servers)["h3"] == "left"
    assert "this host is in no cluster" in servers.luc("h3", "leave", "--yes")
    join, address, token = line_to_join(servers)

    servers.luc("h3", "init")
    assert "this host is h3 of another cluster" in servers.refused("h3", join, address, token)
    servers.luc("h3", "leave", "--yes")

    wrong = token[:-1] + ("2" if token[-1] != "2" else "3")
    assert "its check sum is wrong" in servers.refused("h3", join, address, wrong)
    assert "another host is called h2 already" in servers.refused("h3", join, address, token, "--node", "h2")
    assert "no agent runs at 10.77.0.3" in servers.refused("h3", join, "10.77.0.3", token)
    with blocked(servers, address):
        said = servers.refused("h3", join, address, token)
        assert "port 7413/tcp: no answer" in said
        assert "nft insert rule" in said
    h3 = servers.machines["h3"]
    said = h3.sh(f"setpriv --reuid nobody --clear-groups luc cluster join {address} {token} 2>&1 || true")
    assert "hint: sudo luc cluster join" in said
    h3.sh("systemctl stop 'libvirtd*' 'virtqemud*'")
    assert "libvirt does not answer" in servers.refused("h3", join, address, token)
    h3.sh("systemctl start libvirtd.socket libvirtd")
    assert not (h3.root / "etc/luc/agent.toml").exists(), "nothing is half applied"

    assert "h3 is a member now" in servers.luc("h3", join, address, token)
    assert "h3 at 10.77.0.3" in servers.luc("h3", join, address, token)
    assert statuses(servers)["h3"] == "alive"


@contextmanager
def blocked(servers: Servers, address: str) -> Iterator[None]:
    """A firewall before the door of the host at this address."""
    machine = servers.machines[f"h{address.rpartition('.')[2]}"]
    machine.sh(f"nft '{DROP}'")
    try:
        yield
    finally:
        machine.sh("nft delete table inet t")


def test_a_server_that_was_removed_must_join_again(servers: Servers) -> None:
    h3 = servers.machines["h3"]
    assert "h3 answers" in servers.refused("h1", "node", "remove", "h3", "--yes")
    h3.cut()
    wait_until(lambda: statuses(servers)["h3"] == "dead", PATIENCE_S, "the death of h3")
    servers.luc("h1", "node", "remove", "h3", "--yes")
    h3.start()
    h3.wait()
    wait_until(
        lambda: "was removed from its cluster" in h3.sh("luc ps 2>&1 || true"),
        PATIENCE_S,
        "the end of its agent",
    )
    assert "hint: luc cluster leave, then luc cluster join again" in servers.refused("h3", "ps")
    wait_until(lambda: "node.refused" in servers.luc("h1", "events"), PATIENCE_S, "word of it")
    line = line_to_join(servers)
    assert "luc cluster leave" in servers.refused("h3", *line)

    servers.luc("h3", "leave", "--yes")
    servers.luc("h3", *line)
    wait_until(lambda: statuses(servers)["h3"] == "alive", PATIENCE_S, "h3 among the others")
