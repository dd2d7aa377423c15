"""The record of a LAN, and the messages about it."""

from __future__ import annotations

import msgspec

from lucos.actors import Answer, Ask, Fallible
from lucos.model.safe_strings import InterfaceName, LanName
from lucos.registry.table import OnSplit, Table

LAN_SYNC = "lans"


class Lan(msgspec.Struct, frozen=True, omit_defaults=True):
    """`hosts` have another interface than `interface`. With a `site`, only its hosts have the LAN."""

    name: LanName
    interface: InterfaceName
    vlan: int = 0
    site: str = ""
    hosts: dict[str, InterfaceName] = {}

    def device(self, host: str, site: str) -> str:
        """The interface of that host, with the VLAN id; "" if the host does not get the LAN."""
        interface = self.hosts.get(host, self.interface) if self.site in ("", site) else ""
        return f"{interface}.{self.vlan}" if interface and self.vlan else interface


LANS = Table("network/lan/", Lan, on_split=OnSplit.COPY, backed_up=True)


class AskLans(Ask["HostLans"], frozen=True):
    """Answered by `HostLans`."""


class HostLans(Answer, frozen=True):
    """By LAN: the working `devices`, those of agent.toml (`local`), `problems`, and `trunk_obstacles`."""

    devices: dict[str, str] = {}
    local: dict[str, str] = {}
    problems: dict[str, str] = {}
    trunk_obstacles: dict[str, dict[int, str]] = {}


class TryLan(Ask["LanTried"], frozen=True):
    """Change the LAN `name` to `lan` (None: remove it) until `EndLanTrial`."""

    trial: str
    name: LanName
    lan: Lan | None


class EndLanTrial(Ask["LanTried"], frozen=True):
    """Keep the change if the registry has it, or else roll it back."""

    trial: str


class LanTried(Fallible, frozen=True):
    pass
