"""The local file with the registry's id and members. The agent rewrites it when they change."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from lucos.common.atomic_files import write_durably
from lucos.common.errors import EnvironmentMissing, InputError, Refused
from lucos.control.config import AgentConfig
from lucos.model.ready import ready
from lucos.overlay import Member, distance_s

FILE = "registry.json"
# Estimates of round trips waver, so they are compared in steps of this size.
STEP_S = 0.01


@ready
class KnownRegistry(msgspec.Struct, frozen=True):
    """The registry's id, and its members' client URLs by host: `{"h1": "https://192.0.2.1:7414"}`."""

    id: str
    members: dict[str, str]


def state_file(config: AgentConfig) -> Path:
    return Path(config.agent.state_dir) / FILE


def known(config: AgentConfig) -> KnownRegistry:
    """Read the file. Raises `EnvironmentMissing` if neither `begin` nor `use` was called here."""
    path = state_file(config)
    try:
        return msgspec.json.decode(path.read_bytes(), type=KnownRegistry)
    except FileNotFoundError:
        raise EnvironmentMissing(
            f"{path} is missing: this host knows no member of its registry",
            hint="luc cluster join writes it; luc cluster create creates a cluster",
        ) from None
    except OSError as error:
        raise EnvironmentMissing(f"cannot read {path}: {error.strerror}", hint="run as root") from None
    except msgspec.MsgspecError as error:
        raise InputError(str(error), file=str(path), hint="luc cluster join writes it again") from None


def use(config: AgentConfig, registry: KnownRegistry) -> None:
    """Make this host use an existing registry. Raises `Refused` if it has another one."""
    path = state_file(config)
    if path.exists() and (old := known(config)).id != registry.id:
        raise Refused(
            f"this host belongs to the registry {old.id} of {', '.join(old.members)}, not to {registry.id} "
            f"of {', '.join(registry.members)}",
            hint="luc cluster leave takes this host out of its cluster first",
        )
    remember(config, registry)


def known_voters(config: AgentConfig) -> tuple[str, ...]:
    """The voters in the order of the file; empty unless the cluster manages its registry."""
    return tuple(known(config).members) if config.registry.managed else ()


def voter_addresses(config: AgentConfig) -> dict[str, str]:
    """As `known_voters`, with their IP addresses."""
    members = known(config).members if config.registry.managed else {}
    return {node: urlsplit(url).hostname or "" for node, url in members.items()}


def remember(config: AgentConfig, registry: KnownRegistry) -> None:
    path = state_file(config)
    path.parent.mkdir(parents=True, exist_ok=True)
    write_durably(path, msgspec.json.format(msgspec.json.encode(registry)))


def endpoints_of(config: AgentConfig) -> list[str]:
    """The URLs of the members of etcd, the nearest first; none for SQLite."""
    if not config.registry.managed:
        return list(config.registry.etcd)
    return nearest_first(config, known(config).members)


def nearest_first(config: AgentConfig, members: dict[str, str]) -> list[str]:
    """The members' URLs, in their order, but with this host's own first, or its relay's."""
    nearest = config.network.relay.node if config.network.relay else config.agent.node
    return [members[host] for host in sorted(members, key=lambda host: host != nearest)]


def by_distance(node: str, members: dict[str, str], hosts: Mapping[str, Member]) -> dict[str, str]:
    """The members at the site of `node`, then the others by round trip, then the unknown and the dead."""
    me = hosts.get(node)

    def rank(name: str) -> tuple[bool, float]:
        if me is None or (host := hosts.get(name)) is None:
            return False, inf
        if me.site and host.site == me.site:
            return not host.present, -1.0
        estimate_s = distance_s(me.coordinate, host.coordinate) if me.coordinate and host.coordinate else 0.0
        rtt_s = host.rtt_s or estimate_s
        return not host.present, rtt_s // STEP_S if rtt_s else inf

    return {name: members[name] for name in sorted(members, key=rank)}
