"""Ownership records (`Claim`) and leases of hosts, which decide where a leased VM may run.

A leased VM runs only on hosts that its record names, and only while that host's lease lasts. Before the VM
restarts elsewhere, a compare-and-swap removes the hosts with expired leases from the record. That fails if
such a host has come back, since a returning host rewrites its records before it unfreezes VMs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import msgspec

from lucos.actors import Calls, World, address
from lucos.actors.ports import Record
from lucos.common.errors import Refused
from lucos.registry.client import put
from lucos.registry.table import Owner, Table
from lucos.resources.messages import HOST, CheckClaim

# The longest time that a dead host's lease may still last.
FREE_S = 10.0
HOSTS = Table("host/", bytes, owner=Owner.HOST)


class Claim(msgspec.Struct, frozen=True, omit_defaults=True):
    """An ownership record: the VM runs on one of `nodes`, or nowhere. Each start increments `epoch`.

    With no hosts, `ended` says how the VM ended: crashed, stopped (by its guest), or lost (with its host).
    `fenced` hosts lost the VM while they were unreachable. The record stays until they have killed their
    copies, because a host that finds no record keeps its copy running.
    """

    nodes: tuple[str, ...] = ()
    epoch: int = 0
    ended: str = ""
    fenced: tuple[str, ...] = ()

    def joined(self, node: str) -> Claim:
        """The record with one more host that may run the VM."""
        return Claim(_union(self.nodes, (node,)), self.epoch, "", _other(self.fenced, node))


VMS = Table("vm/", Claim, owner=Owner.VE)


def _union(some: tuple[str, ...], more: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(dict.fromkeys((*some, *more)))


def _other(nodes: tuple[str, ...], node: str) -> tuple[str, ...]:
    return tuple(other for other in nodes if other != node)


def naming(node: str, found: Iterable[Record]) -> dict[str, Claim]:
    """The ownership records that name `node`, by VM."""
    name = msgspec.json.encode(node)
    return {VMS.name(r.key): VMS.value(r) for r in found if name in r.value}


def leave_note(calls: Calls, node: str, vms: Mapping[str, str], then: Callable[[bool], None]) -> None:
    """Write a stopping agent's VMs and their states to its host's record. `then` gets whether it wrote."""

    def noted(before: bytes | None) -> bytes | None:
        if vms:
            return msgspec.json.encode(vms)
        return None if before is None else b""

    HOSTS.update_then(calls, node, noted, lambda _error, note: then(note is not None))


def read_note(value: bytes) -> dict[str, str]:
    """Decode a note of `leave_note`. The host's next agent clears the note."""
    try:
        return msgspec.json.decode(value or b"{}", type=dict[str, str])
    except msgspec.MsgspecError:
        return {}


def without(claim: Claim, node: str, ended: str = "") -> Claim | None:
    """The record without `node`; None if nothing else is in it."""
    nodes, fenced = _other(claim.nodes, node), _other(claim.fenced, node)
    return Claim(nodes, claim.epoch, "" if nodes else ended, fenced) if nodes or ended or fenced else None


async def give_up(calls: Calls, vm: str, node: str) -> None:
    """Remove `node` from the VM's record. That host has confirmed the VM's end, and does the same."""

    def gone(before: Claim | None) -> Claim | None:
        return without(before, node) if before and node in before.nodes else before

    await VMS.update(calls, vm, gone)


async def fence(world: World, calls: Calls, vms: Iterable[str]) -> None:
    """Fence VMs on hosts that do not answer. Each host kills its copy when it returns."""

    def fenced(claim: Claim | None) -> Claim | None:
        return claim and msgspec.structs.replace(claim, fenced=_union(claim.fenced, claim.nodes))

    for vm in vms:
        claim = await VMS.update(calls, vm, fenced)
        for node in claim.nodes if claim else ():
            # The host may have just returned, so make it read the record again.
            world.send(address(node, HOST), CheckClaim(vm))


class StillOwned(Refused):
    """These `hosts` of a VM still have their leases."""

    def __init__(self, vm: str, hosts: list[str], hint: str) -> None:
        super().__init__(f"{vm} may run on {' or '.join(hosts)}", hint=hint)
        self.hosts = hosts


async def free(calls: Calls, vm: str, ended: str = "lost") -> None:
    """Remove hosts without a lease from the VM's record. Raises `Refused` if one still has its lease."""
    record = await VMS.record(calls, vm)
    if record is None:
        return
    claim = VMS.value(record)
    # Read leases after the record: a host that regains its lease later rewrites the record, failing our put.
    holders = {host.holder for node in claim.nodes if (host := await HOSTS.record(calls, node))}
    if alive := [node for node in claim.nodes if node in holders]:
        hint = f"try again in {FREE_S:g} s, when hosts that are gone have lost their leases"
        raise StillOwned(vm, alive, hint)
    lost = Claim((), claim.epoch, ended, _union(claim.fenced, claim.nodes))
    if claim.nodes and not await put(calls, record.key, lost, record.version):
        raise Refused(f"a host of {vm} came back", hint="luc ps shows where it runs")


async def forget_host(calls: Calls, node: str) -> None:
    """Drop a removed host from all `fenced` lists: it will never confirm that it killed its copies."""

    def unfenced(claim: Claim | None) -> Claim | None:
        return without(claim, node, claim.ended) if claim and node in claim.fenced else claim

    for vm in naming(node, await VMS.records(calls)):
        await VMS.update(calls, vm, unfenced)
