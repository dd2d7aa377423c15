"""Checks of the machine itself: rights, clock, ports, LANs."""

from __future__ import annotations

import ctypes
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from lucos.api.answers import Finding
from lucos.common.errors import Refused
from lucos.hostnet.lan_bridges import ip, presence
from lucos.hostnet.taps import lan_bridge
from lucos.monitoring.doctor.findings import error, ok, warning

# From adjtimex(2): the size of its structure, the offset of `status`, and the bit STA_UNSYNC.
_TIMEX_BYTES, _STATUS_AT, _UNSYNCHRONISED = 208, 40, 0x40
_LISTENING = "0A"
_OURS = re.compile(r"lucos|(^|[ /])(luc|etcd)\b")


def check_lans(lans: Mapping[str, str]) -> Iterator[Finding]:
    """Checks that the configured LANs are ready for VMs."""
    known = {name for link in ip("link", "show") for name in (link["ifname"], *link.get("altnames", ()))}
    for lan, device in lans.items():
        if lan_bridge(lan) in known:
            yield ok(f"VMs can be on {lan}, at {device}")
            continue
        why = "the agent has made no bridge"
        fix = "luc events says why; systemctl restart luc-agent tries again"
        try:
            presence(device)
        except Refused as refused:
            why, fix = refused.message, refused.hint
        yield warning(f"VMs cannot be on the LAN {lan}: {why}", fix)


def check_root() -> list[Finding]:
    if os.geteuid() == 0:
        return [ok("luc doctor runs as root")]
    return [warning("not root: some checks see less", "sudo luc doctor")]


def check_clock() -> list[Finding]:
    """Ask the kernel whether its clock is synchronised. This covers chrony, ntpd and timesyncd."""
    timex = ctypes.create_string_buffer(_TIMEX_BYTES)
    if ctypes.CDLL(None, use_errno=True).adjtimex(timex) < 0:
        return [warning(f"cannot be read: {os.strerror(ctypes.get_errno())}", "timedatectl")]
    status = int.from_bytes(timex.raw[_STATUS_AT : _STATUS_AT + 4], "little")
    return judge_clock(not status & _UNSYNCHRONISED, any(Path("/usr/sbin").glob("chronyd")))


def judge_clock(synchronised: bool, chrony: bool) -> list[Finding]:
    if synchronised:
        return [ok("is synchronised")]
    fix = "systemctl enable --now chrony" if chrony else "apt install systemd-timesyncd"
    return [warning("nothing synchronises it: events and certificates need the right time", fix)]


class Listener(NamedTuple):
    """`command` is the program that holds the port; "" for the kernel, or without permission to see it."""

    protocol: str
    port: int
    command: str


def check_ports(needed: Iterable[tuple[str, int]]) -> list[Finding]:
    return judge_ports(listeners(), needed)


def judge_ports(taken: Iterable[Listener], needed: Iterable[tuple[str, int]]) -> list[Finding]:
    """Report port conflicts.

    Ignores our programs, and the kernel, which holds VXLAN's port after a VE ran.
    """
    wanted = set(needed)
    problems = [
        error(
            f"{Path(command.split()[0]).name} has port {port}/{protocol}, which LUC OS needs",
            f"ss -lnp 'sport = :{port}' shows its process; stop it, or give it another port",
        )
        for protocol, port, command in sorted(set(taken))
        if (protocol, port) in wanted and command and not _OURS.search(command)
    ]
    return problems or [ok("no other program uses a port that LUC OS needs")]


def listeners() -> list[Listener]:
    """All ports that are taken on this machine."""
    found = [
        (protocol, port, inode)
        for protocol in ("tcp", "udp")
        for port, inode in (*_taken(protocol), *_taken(f"{protocol}6"))
    ]
    commands = _commands({inode for _, _, inode in found if inode != "0"})
    return [Listener(protocol, port, commands.get(inode, "")) for protocol, port, inode in found]


def _taken(table: str) -> Iterator[tuple[int, str]]:
    """(port, inode) of the listening sockets in /proc/net/TABLE."""
    with suppress(FileNotFoundError):
        for line in Path("/proc/net", table).read_text().splitlines()[1:]:
            words = line.split()
            if words[3] == _LISTENING or table.startswith("udp"):
                yield int(words[1].rpartition(":")[2], 16), words[9]


def _commands(inodes: set[str]) -> dict[str, str]:
    """The command lines of the processes that have these sockets open."""
    commands: dict[str, str] = {}
    for process in Path("/proc").glob("[0-9]*"):
        # It may end meanwhile, or belong to another user.
        with suppress(OSError):
            for file in (process / "fd").iterdir():
                with suppress(OSError):
                    inode = os.readlink(file).removeprefix("socket:[").removesuffix("]")
                    if inode in inodes:
                        words = (process / "cmdline").read_bytes().split(b"\0")
                        commands[inode] = b" ".join(words).decode(errors="replace").strip()
    return commands
