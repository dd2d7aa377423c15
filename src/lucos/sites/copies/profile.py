"""A cell's own settings, as the requests that restore them. They have no secrets: other cells keep them."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.api import requests
from lucos.control.components import AgentComponents
from lucos.control.federation.directory import record_name
from lucos.environments.backups.records import SCHEDULES, TARGETS
from lucos.environments.records.standbys import STANDBYS
from lucos.hosts.lans.records import LANS
from lucos.networks.settings import NETWORK_SETTINGS, NetworkSettings
from lucos.registry.table import Table
from lucos.sites.copies.records import PROTECTED

SERVICE = "replacement.profile"
PROFILE_BYTES_MAX = 64 * 1024


class Profile(msgspec.Struct, frozen=True):
    """`partners` exchange standby copies with the cell. `targets` are names of backup targets."""

    partners: tuple[str, ...] = ()
    targets: tuple[str, ...] = ()
    lans: tuple[requests.AddLan, ...] = ()
    pool: str = ""
    denied: tuple[str, ...] = ()
    allowed: tuple[str, ...] = ()
    schedules: tuple[requests.AddSchedule, ...] = ()
    restored: frozenset[str] = frozenset()
    """The settings that the cell's replacement has got."""
    is_replaced: bool = False
    """The replacement has got all VEs, too."""

    def settings(self) -> dict[str, requests.Request[Any]]:
        """Those that remain to be restored, by their description."""
        found: dict[str, requests.Request[Any]] = {
            **{f"the LAN {it.name} on {it.interface}": it for it in self.lans},
            **({f"the subnet pool {self.pool}": requests.SetSubnetPool(self.pool)} if self.pool else {}),
            **{f"network deny {it}": requests.DenyNetwork(it) for it in self.denied},
            **{f"network allow {it}": requests.AllowNetwork(it) for it in self.allowed},
            **{f"backups of the tag {it.tag} {it.schedule}": it for it in self.schedules},
        }
        return {text: request for text, request in found.items() if text not in self.restored}


PROFILES = Table("sites/profile/", Profile)
"""By the `record_name` of the cell's number."""


async def own_profile(agent: AgentComponents, _peer: str, _request: None) -> Profile:
    lans = {name: requests.AddLan(name, *_split_vlan(it)) for name, it in agent.config.network.lans.items()}
    for lan in await LANS.values(agent):
        interface = lan.interface or max(lan.hosts.values(), default="")
        lans[lan.name] = requests.AddLan(lan.name, interface, lan.vlan)
    network = await NETWORK_SETTINGS.get(agent) or NetworkSettings()
    partners = {it.site for it in await PROTECTED.values(agent)} | {
        it.site for it in await STANDBYS.values(agent)
    }
    return Profile(
        tuple(sorted(partners)),
        tuple(it.name for it in await TARGETS.values(agent) if not it.is_remote),
        (*lans.values(),),
        network.pool,
        tuple(it for it in network.denied if it not in NetworkSettings().denied),
        network.allowed,
        tuple(requests.AddSchedule(it.tag, it.schedule) for it in await SCHEDULES.values(agent)),
    )


async def note_partners(agent: AgentComponents, origin: str, holder: str) -> None:
    """After an approval. A cell may be lost minutes before its turn to announce the partner."""

    def add(partner: str, old: Profile | None) -> Profile:
        old = old or Profile()
        return replace(old, partners=tuple(sorted({*old.partners, partner})))

    for cell, partner in ((origin, holder), (holder, origin)):
        if cell in agent.sites.others and partner in agent.sites.others:
            await PROFILES.update(agent, record_name(agent.sites.number_of(cell)), partial(add, partner))


def _split_vlan(device: str) -> tuple[str, int]:
    interface, _, vlan = device.rpartition(".")
    return (interface, int(vlan)) if interface and vlan.isdigit() else (device, 0)
