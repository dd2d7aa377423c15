"""Span records: each member's description of a whole VE that spans autonomous sites.

Only a user's request changes the description. The record permits the other members to exchange the VE's
frames with this site, and to hand over the VE's VMs. A site owns the VMs in its own VE record.

A change of the whole (`pending`) and a hand-over (`moving`) exclude each other. Otherwise `luc apply` could
find a migrating VM in no part, and create the VM again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

import msgspec
from msgspec.structs import replace

from lucos.common.errors import Forbidden, Refused, UnknownObject
from lucos.environments.machine_state import cold
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.ves import VES
from lucos.environments.vefile.pending import as_booted
from lucos.model import Constraint, Publish, VeState, VirtualEnvironment, VmSpec
from lucos.model.rules.script import uses_names
from lucos.model.ve.rename import NameChange
from lucos.model.ve.span import Home, PartState, SpanChange
from lucos.model.vm.durability import HOST
from lucos.registry.client import NO_WRITE, Caller, NoWrite, compare_and_swap
from lucos.registry.table import Secret, Table
from lucos.volumes.records import DISKS

DIVISIBLE_RULES = ("lonely", "preserve", "split", "spread")
"""Sites share no host, so these rules hold for the whole VE if they hold in each site."""


class Span(msgspec.Struct, frozen=True):
    """`members` have the same order in all sites. `moving` has the other site of each migrating VM.

    `homes` has the VMs whose last migration to this site was an overflow, or the return from one.
    `booted` has the running specs of the VMs that may migrate with pending changes.
    `migrating` has the VMs that an admin moves. Their rules, floating IPs and share of a quota follow them.
    `deleted` has the VMs that this site has deleted, and that no site has got since.
    """

    id: str
    members: tuple[str, ...]
    ve: VirtualEnvironment
    revision: str = ""
    pending: SpanChange = SpanChange.NONE
    moving: dict[str, str] = {}
    homes: dict[str, Home] = {}
    booted: tuple[VmSpec, ...] = ()
    migrating: tuple[str, ...] = ()
    deleted: tuple[str, ...] = ()

    @property
    def temporary(self) -> bool:
        return bool(self.ve.span and self.ve.span.temporary)

    def booted_spec(self, vm: str) -> VmSpec:
        return next((as_booted(each, self.spec(vm)) for each in self.booted if each.id == vm), self.spec(vm))

    def spec(self, vm: str) -> VmSpec:
        for spec in self.ve.vms:
            if spec.id == vm:
                return spec
        raise UnknownObject(f"{self.ve.name} has no VM {vm!r}", hint=f"luc ps {self.ve.name} lists its VMs")


SPANS = Table("span/", Span, secrets=(Secret.GUESTS,))


class LeftSpan(msgspec.Struct, frozen=True):
    """This site has left a span with all its VMs, as the VE `ve`. The `untold` members do not know that."""

    span_id: str
    ve: str
    untold: tuple[str, ...]


class LeftSpans(msgspec.Struct, frozen=True):
    latest: tuple[LeftSpan, ...] = ()

    def adding(self, left: LeftSpan) -> LeftSpans:
        return LeftSpans((left, *(it for it in self.latest if it.span_id != left.span_id))[:LEFT_SPANS_MAX])

    def renaming(self, old_ve: str, new_ve: str) -> LeftSpans:
        return LeftSpans(tuple(replace(it, ve=new_ve) if it.ve == old_ve else it for it in self.latest))

    def ve_for(self, span_id: str, site: str) -> str:
        return next((it.ve for it in self.latest if it.span_id == span_id and site in it.untold), "")


LEFT_SPANS_MAX = 500
LEFT_SPANS = Table("sites/left-spans", LeftSpans)


async def shared_with(caller: Caller, ve: str, span_id: str, peer: str) -> Span:
    """Raises `Forbidden` unless the site `peer` is a member of that VE."""
    return _shared(await SPANS.get(caller, ve), ve, span_id, peer)


def _shared(span: Span | None, ve: str, span_id: str, peer: str) -> Span:
    if span is None or span.id != span_id or peer not in span.members:
        raise Forbidden(f"the VE {ve!r} is not shared with {peer}", hint="luc ve add-site shares a VE")
    return span


async def begin_move(caller: Caller, vm: str, span_id: str, revision: str, peer: str) -> Span:
    """Block changes of the whole VE until `end_move`. Both sites call this before a hand-over."""
    name = ve_of(vm)
    span = await shared_with(caller, name, span_id, peer)
    if span.moving.get(vm) == peer:
        return span
    spec, part = span.spec(vm), await VES.get(caller, name) or part_of(span.ve, ())
    if not (span.temporary or vm in span.migrating):  # else the source knows which VMs follow
        check_movable(span.ve, vm)
        check_movable(part, vm)
    if all(each.id != vm for each in part.vms):
        await check_disk_names(caller, spec)

    def begun(record: Span | None) -> Span:
        now = _shared(record, name, span_id, peer)
        if now.pending or now.revision != revision:
            raise unfinished(name, now.pending or SpanChange.APPLY)
        check_not_moving({vm: now.moving[vm]} if now.moving.get(vm, peer) != peer else {})
        deleted = tuple(each for each in now.deleted if each != vm)  # the trash has returned it
        return replace(now, moving=now.moving | {vm: peer}, deleted=deleted)

    return await SPANS.update(caller, name, begun) or span


async def check_disk_names(caller: Caller, arriving: VmSpec) -> None:
    for disk in arriving.disks:
        if await DISKS.record(caller, disk.name):
            why = f"{arriving.id} has the disk {disk.name}, and the target site has another disk of that name"
            hint = f"luc clone {arriving.ve} NEW makes a copy with other disk names, which can migrate"
            raise Refused(why, hint=hint)


async def end_move(caller: Caller, vm: str) -> None:
    """Writes even an unchanged record: a delayed write of `begin_move` would block the VE forever."""

    def ended(span: Span | None) -> Span | NoWrite:
        if span is None:
            return NO_WRITE
        return replace(span, moving={each: peer for each, peer in span.moving.items() if each != vm})

    await compare_and_swap(caller, SPANS.key(ve_of(vm)), Span, ended)


async def record_home(caller: Caller, vm: str, home: Home | None) -> None:
    """Call this before each arrival: a VM that a user has sent here stays."""

    def recorded(span: Span | None) -> Span | None:
        if span is None:
            return None
        others = {each: known for each, known in span.homes.items() if each != vm}
        return replace(span, homes=others | {vm: home} if home else others)

    await SPANS.update(caller, ve_of(vm), recorded)


def renamed_revision(revision: str, names: NameChange) -> str:
    return f"{revision}>{names.old}>{names.new}"


def before_rename(revision: str) -> str:
    return revision.partition(">")[0]


def check_names_agree(parts: Mapping[str, PartState]) -> None:
    """After half a rename, `luc apply` would find VMs in no part, and create them again."""
    for part in (each for each in parts.values() if each.pending is SpanChange.RENAME):
        for other in (parts[site].span for site in part.members if site in parts):
            if not other or (part.span and other.revision.startswith(f"{part.span.revision}>")):
                hint = "repeat luc rename with the same names, in the site where it began"
                raise Refused("a rename has finished in only some sites of the VE", hint=hint)


def unfinished(ve: str, change: SpanChange) -> Refused:
    return Refused(f"a change of {ve} has not finished in all its sites", hint=f"repeat luc {change}")


def check_not_moving(moving: Mapping[str, str]) -> None:
    if moving:
        vm, peer = min(moving.items())
        raise Refused(
            f"{vm} is migrating between sites",
            hint=f"wait, or abort the transfer with luc operation cancel or luc stop {vm}; "
            f"if {peer} is off permanently: luc ve drop-site {ve_of(vm)} {peer} --lost",
        )


def described(vm: VmSpec) -> VmSpec:
    """The spec without the values that each site chooses for itself."""
    durability = HOST if vm.waits_for_host else vm.durability
    return replace(cold(vm), machine="", leases=(), durability=durability, slots=msgspec.UNSET)


def described_ve(span: Span | None, part: VirtualEnvironment) -> VirtualEnvironment:
    """The whole VE with this site's current specs, and without the state of this site's part."""
    specs = {vm.id: described(vm) for vm in (*(span.ve.vms if span else ()), *part.vms)}
    whole = part
    if span and span.temporary and len(part.vms) == len(specs):
        whole = with_fixed_addresses_of(span.ve, part)
    elif span:
        whole = replace(span.ve, owner=part.owner, tags=part.tags)
    whole = replace(whole, vms=tuple(specs.values()), state=VeState.WAITING, settled=True)
    whole = replace(whole, off=(), stopping=(), deleting=(), leaving=(), life=0, restored=0, sleep=0)
    return replace(whole, rebooting=msgspec.UNSET, booted_mib=msgspec.UNSET)


def with_fixed_addresses_of(whole: VirtualEnvironment, part: VirtualEnvironment) -> VirtualEnvironment:
    """The part with only those addresses fixed that the VE file names."""
    if not (whole.network and part.network):
        return part
    fixed = {vm: address for vm, address in part.network.fixed.items() if vm in whole.network.fixed}
    return replace(part, network=replace(part.network, fixed=fixed))


def part_of(whole: VirtualEnvironment, vms: Collection[str]) -> VirtualEnvironment:
    """The part with these VMs. Its network lists the addresses of all VMs."""
    own = {*vms}

    def ports(entries: tuple[Publish, ...]) -> tuple[Publish, ...]:
        return tuple(entry for entry in entries if not entry.address or own.intersection(entry.vms))

    fixed = {vm.id: vm.interface.addresses[0].partition("/")[0] for vm in whole.vms if vm.interface}
    return replace(
        whole,
        vms=tuple(vm for vm in whole.vms if vm.id in own),
        constraints=tuple(r for r in whole.constraints if _is_divisible(r) or own.intersection(r.members)),
        network=whole.network and replace(whole.network, fixed=fixed),
        publish=ports(whole.publish),
        publish_udp=ports(whole.publish_udp),
        sites=msgspec.UNSET,
    )


def _is_divisible(rule: Constraint) -> bool:
    return rule.kind in DIVISIBLE_RULES


def _ties(ve: VirtualEnvironment) -> Iterator[tuple[str, Collection[str]]]:
    """Each reason that keeps VMs in one site, with these VMs."""
    yield from ((f"the rule {rule}", rule.members) for rule in ve.constraints if not _is_divisible(rule))
    for address in sorted({entry.address for entry in ve.published} - {""}):
        yield f"the address {address}", [vm for e in ve.published if e.address == address for vm in e.vms]


def is_tied_to_site(ve: VirtualEnvironment, vm: str) -> bool:
    return any(vm in vms for _, vms in _ties(ve))


def check_movable(ve: VirtualEnvironment, vm: str, staying: Collection[str] | None = None) -> None:
    """Tied VMs leave together, and only by a command. Then `staying` has the site's other VMs."""
    for what, vms in _ties(ve):
        if vm in vms and staying is None:
            raise Refused(f"{what} keeps {vm} in its site", hint="change the VE file, then run luc apply")
        if vm in vms and (others := {*vms}.intersection(staying or ())):
            hint = f"luc migrate {ve.name} SITE moves the whole VE"
            raise Refused(f"{what} keeps {vm} in the site of {min(others)}", hint=hint)


def check_divisible(whole: VirtualEnvironment, owners: Mapping[str, str], *, is_whole: bool = False) -> None:
    """Raise `Refused` unless each site can enforce its share of the rules. `owners` has each VM's site.

    A VE that `is_whole` spans sites only until its migration ends.
    """
    if whole.reliability.standby and not is_whole:
        why = f"{whole.name} has a standby copy in another site, so its VMs must stay in one site"
        raise Refused(why, hint=f"luc migrate {whole.name} SITE moves all of them")
    for vm in whole.vms:
        if vm.adopted:
            raise Refused(f"{vm.id} was adopted from libvirt, and cannot span sites", hint="use luc import")
    for rule in whole.constraints:
        if uses_names(rule) or not rule.members:
            why = f"{whole.name} cannot span sites with the rule {rule}, which differs from site to site"
            raise Refused(why, hint="name its VMs and hosts, without variables of the cluster rules")
    for what, vms in _ties(whole):
        if len(sites := sorted({owners[vm] for vm in vms if vm in owners})) > 1:
            raise Refused(
                f"{what} works within one site, and its VMs are in {' and '.join(sites)}",
                hint=f"put these VMs in one site; the rules {', '.join(DIVISIBLE_RULES)} hold across sites",
            )


async def check_rollback(caller: Caller, now: VirtualEnvironment | None, then: VirtualEnvironment) -> None:
    """Refuse to roll a part back to other VMs or addresses than it has now."""
    if not ((now or then).span or then.is_part):
        return
    has, had = (
        {(vm.id, vm.interface and vm.interface.mac) for vm in vms}
        for vms in (now.vms if now else (), then.vms)
    )
    if has != had:
        vm = min(vm for vm, _ in has ^ had)
        raise Refused(
            f"{then.name} spans sites, and {vm} has joined or left this site since then",
            hint="migrate that VM back first; or luc image clone makes an image of a disk's earlier version",
        )
    if span := await SPANS.get(caller, then.name):
        check_not_moving(span.moving)
