"""Keeps this cell's directory entry current: its sites, addresses and CAs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from lucos.cluster import pki
from lucos.cluster.etcd.state_file import known_voters
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.clock import unix_s
from lucos.common.errors import Refused
from lucos.control.agent import AgentContext
from lucos.control.federation import directory
from lucos.control.federation.directory import (
    DIRECTORY,
    ENTRIES,
    Cell,
    Entry,
    public_of,
    record_name,
)
from lucos.control.federation.link import LINK_OFFSET
from lucos.control.federation.service import change_directory
from lucos.control.queries.trackers import member_of
from lucos.model.host_port import at_port
from lucos.networks.settings import NETWORK_SETTINGS

Change = Callable[[Cell], Cell]


async def describe(
    agent: AgentContext, name: str, number: int, old: Entry | None = None, change: Change = replace
) -> Entry:
    """This cell's signed entry; `old` if that is current. Needs the CA key."""
    me = agent.config.agent
    hosts = {*(known_voters(agent.config) or agent.present()[:3])} - {agent.node}
    others = [
        member for host in sorted(hosts) if (member := await member_of(agent, host)) and not member.witness
    ]
    places = [(me.listen, me.transport_port), *((m.address, m.transport_port) for m in others)]
    addresses = sorted({at_port(ip, port + LINK_OFFSET) for ip, port in places[: directory.ADDRESSES_MAX]})
    sites = {me.site, *(member.site for member in agent.members() if not member.witness)}
    if old and not agent.whole:
        sites.update(old.cell.sites)
    named = tuple(sorted(sites - {""})[: directory.SITES_MAX])
    pool = settings.pool if old and (settings := await NETWORK_SETTINGS.get(agent)) else ""
    cell = change(old.cell if old else Cell(name, number, (), "", ()))
    listed = () if cell.hidden else tuple(addresses)
    return _signed(agent, replace(cell, sites=named, addresses=listed, pool=pool), old)


def _signed(agent: AgentContext, cell: Cell, old: Entry | None) -> Entry:
    files = KeyFiles(agent.config.security)
    key = pki.read_authority(Path(agent.config.security.ca).parent).key
    ca = b"".join(one.public_bytes(Encoding.PEM) for one in files.authorities().certificates.values())
    cell = replace(cell, ca=ca.decode(), version=old.cell.version if old else 0)
    keys = old.keys if old else ()
    # If the active key is already retired, this host is a step behind in a rotation.
    if old and (cell == old.cell or any(earlier.public == public_of(key) for earlier in keys[:-1])):
        return old
    if keys and keys[-1].public != public_of(key):
        held = {public_of(signer.key): signer.key for signer in files.signers().values()}
        if keys[-1].public not in held:
            raise Refused(f"{agent.node} lacks the previous CA key, which other sites trust")
        keys = (*keys, directory.endorse(held[keys[-1].public], key))
    # The clock keeps the version growing after a registry recovery has lost recent writes.
    return directory.sign(replace(cell, version=max(cell.version + 1, int(unix_s()))), key, keys)


async def publish(agent: AgentContext, own: Cell, change: Change = replace) -> bool:
    """Update this cell's entry. Returns False if another host wrote the entry meanwhile."""
    if (record := await ENTRIES.record(agent, record_name(own.number))) is None:
        return False
    old = ENTRIES.value(record)
    new = await describe(agent, own.name, own.number, old, change)
    if new != old and not await ENTRIES.put(agent, record_name(own.number), new, record.version):
        return False
    if new.cell != own:
        await change_directory(agent, lambda same: same)
    return True


async def publish_authorities(agent: AgentContext) -> bool:
    """Whether a CA rotation may advance: the old key must endorse the new key before it is deleted."""
    if (copy := await DIRECTORY.get(agent)) is None:
        return True
    entry = await ENTRIES.get(agent, record_name(copy.numbers[copy.me]))
    return entry is not None and await publish(agent, entry.cell)
