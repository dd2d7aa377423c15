"""Enables IP forwarding for guests, and finds the interfaces that must still not forward other traffic."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from shutil import which

from lucos.hostnet import wireguard
from lucos.hostnet.firewall.host_rules import NOTHING, Closed
from lucos.hostnet.programs import read, run
from lucos.hostnet.taps import lan_bridge

IPV6 = Path("/proc/sys/net/ipv6/conf")
_SWITCHES = {"closed": Path("/proc/sys/net/ipv4/ip_forward"), "closed6": IPV6 / "all/forwarding"}


class Forwarding:
    """`ours` matches the names of the devices that this agent makes."""

    def __init__(self, ours: re.Pattern[str]) -> None:
        self._ours = ours
        self._closed: dict[str, tuple[str, ...]] = {}  # by the name of the set in nftables
        self._last = NOTHING
        self.added: set[str] = set()
        """Interfaces that get a LAN's traffic after forwarding was switched on. They are closed too."""

    async def closed(self, *, ipv4: bool, ipv6: bool) -> Closed:
        """The interfaces that must drop non-guest traffic once forwarding is on for these IP versions.

        A host that forwarded before keeps doing so. A restarted agent reads the previous list from nftables.
        """
        for name, wanted in (("closed", ipv4), ("closed6", ipv6)):
            if not _is_on(name):
                self._closed[name] = await self._devices() if wanted else ()
            elif name not in self._closed:
                output = (await run("nft", "list", "set", "inet", "luc", name))[0] if which("nft") else ""
                self._closed[name] = tuple(re.findall(r'"([^"]+)"', output))
            if self._closed[name]:
                self._closed[name] += tuple(sorted(self.added.difference(self._closed[name])))
        devices, devices6 = self._closed["closed"], self._closed["closed6"]
        if (devices, devices6) != (self._last.devices, self._last.devices6):
            bridges = [link["ifname"] for link in await read("ip", "link", "show", "type", "bridge")]
            bridges += sorted(name for name in self.added - {*bridges} if name.startswith(lan_bridge("")))
            self._last = Closed(devices, tuple(b for b in bridges if b in (*devices, *devices6)), devices6)
        return self._last

    async def _devices(self) -> tuple[str, ...]:
        """All devices of the host, except ours, loopback, and ports of another device."""
        links = [link["ifname"] for link in await read("ip", "link", "show") if "master" not in link]
        return tuple(
            name for name in links if name not in ("lo", wireguard.DEVICE) and not self._ours.match(name)
        )


def switch_on(*, ipv4: bool, ipv6: bool) -> None:
    if ipv4:
        _SWITCHES["closed"].write_text("1")
    if ipv6 and not _is_on("closed6"):
        _forward_ipv6()


def _is_on(name: str) -> bool:
    return _SWITCHES[name].exists() and int(_SWITCHES[name].read_text()) != 0


def _forward_ipv6() -> None:
    """Enable IPv6 forwarding without making any interface a router.

    `all/forwarding` alone decides whether packets are forwarded. But it also makes each interface a router,
    which drops its advertised routes and accepts no new ones, unless its `accept_ra` is 2. Source:
    Documentation/networking/ip-sysctl.rst, and addrconf_fixup_forwarding in net/ipv6/addrconf.c.
    """
    devices = [folder for folder in IPV6.iterdir() if folder.name != "all"]
    before: dict[Path, str] = {}
    for switch in (device / name for name in ("forwarding", "accept_ra") for device in devices):
        with suppress(FileNotFoundError):  # the tap of a VM that has just ended
            before[switch] = switch.read_text().strip()
            if (switch.name, before[switch]) == ("accept_ra", "1"):
                switch.write_text("2")
    _SWITCHES["closed6"].write_text("1")
    for switch, value in before.items():
        with suppress(FileNotFoundError):
            if switch.read_text().strip() != value:
                switch.write_text(value)
