"""Keeps one VE near its users: tracks the latency that each site would save, and migrates its VMs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial

import msgspec

from lucos.actors import address
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError
from lucos.common.plain import lasted
from lucos.common.recent import put_recent
from lucos.environments.context import TrackerContext, outcome_of
from lucos.environments.messages import Managed, MigrateToSite
from lucos.environments.near.distances import Sites, round_trips_s
from lucos.environments.near.messages import (
    USES_MAX,
    FindRemoteUsers,
    PortUse,
    RemoteUsersFound,
    SiteUsers,
    UsersSeen,
)
from lucos.environments.near.policy import MARGIN, Account, Demand, Waits, users_waits
from lucos.environments.near.relocation import Busy, plan_move
from lucos.model import Instance, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.events import EventKind
from lucos.model.migration_cost import move_cost
from lucos.model.ve.nearness import Nearness, NearVm, Sighting
from lucos.model.vm.near import USERS, range_in, site_in
from lucos.overlay.members import Member
from lucos.resources.messages import HANDOVER, Snapshot

POLL_S = 30.0
WAIT_MAX_S = 600.0
ENTRY_S, ENTRIES_MAX, HOSTS_MAX = 60.0, 1024, 32
OTHER_CELL_S = 300.0
"""The least cost of following traffic to another cell, which does not know the VM's recent migrations."""


class _Place(msgspec.Struct, frozen=True):
    node: str
    site: str
    instance: Instance
    moving_to: str


class _Retry(msgspec.Struct, frozen=True):
    """Exponential back-off after a failure with the reason `why`. The next attempt is at `at_s`."""

    why: str = ""
    at_s: float = 0.0
    wait_s: float = 0.0

    def failed(self, why: str, now_s: float) -> _Retry:
        wait_s = Backoff(POLL_S, WAIT_MAX_S).after(self.wait_s)
        return _Retry(why, now_s + wait_s, wait_s)


class _Vm(msgspec.Struct):
    account: Account = msgspec.field(default_factory=Account)
    site: str = ""  # where it was when its leads began
    waits: Waits | None = None
    trips: float = 1.0  # number of round trips summed in `waits`
    refusals: dict[str, _Retry] = {}  # by site
    last_move: str = ""
    moved_s: float = 0.0


class Follower:
    """Applies one VE's `near` rules. Call `take` with each report, and periodically `weigh`, then `act`."""

    def __init__(self, ctx: TrackerContext, ve: VirtualEnvironment) -> None:
        self._ctx = ctx
        self._ve = ve
        self._vms: dict[str, _Vm] = {}
        self._places: dict[str, _Place] = {}
        self._sites = Sites(())
        self._demand: dict[int, Demand] = {}  # since the last weighing
        self._entries: dict[str, tuple[UsersSeen, float]] = {}  # the last report of each host, and when
        self._measured_s: dict[str, dict[str, float]] = {}  # by address and host
        self._cells: dict[str, SiteUsers] = {}  # the VE's other cells that answer
        self._cells_s: dict[str, float] = {}
        self._poll_s = 0.0
        self._search = _Retry()
        self._polling = self._moving = False
        self.describe(ve)

    def describe(self, ve: VirtualEnvironment) -> None:
        """Update the VE's record. A VM's latency account is reset when its `near` rule changes."""
        before = {vm.id: vm.near for vm in self._ve.vms}
        kept = {vm.id for vm in ve.vms if vm.id in self._vms and vm.near == before[vm.id]}
        self._vms = {vm.id: self._vms[vm.id] if vm.id in kept else _Vm() for vm in ve.vms if vm.near_to}
        if ve != self._ve:
            self._poll_s, self._search = 0.0, _Retry()
        self._ve = ve

    def end(self) -> None:
        """Start no more migrations."""
        self._vms = {}

    def take(self, seen: UsersSeen) -> None:
        put_recent(self._entries, seen.entry.node, (seen, self._ctx.world.now_s()), ENTRIES_MAX)
        self._count(seen.entry.site.lower(), seen.uses)

    def _count(self, site: str, uses: Iterable[PortUse], factor: float = 1.0) -> None:
        for use in uses:
            demand = self._demand.setdefault(use.port, Demand())
            demand.trips[site] = demand.trips.get(site, 0.0) + factor * use.trips
            demand.outside_s += factor * use.trips * use.rtt_s

    async def own_users(self, addresses: Iterable[str]) -> SiteUsers:
        on = {vm.id for vm in self._ve.on}
        unserved = {port for port, vms in self._served().items() if on.isdisjoint(vms)}
        uses = [
            PortUse(use.port, use.trips / seen.span_s, use.rtt_s)
            for seen, _ in self._entries.values()
            for use in seen.uses
            if seen.span_s and use.port in unserved
        ]
        measured_s = await round_trips_s(self._ctx.calls, self._members(), addresses)
        rtt_s = {each: min(by_host_s.values()) for each, by_host_s in measured_s.items() if by_host_s}
        return SiteUsers(tuple(uses[:USES_MAX]), rtt_s)

    # --- weighing ---------------------------------------------------------------------------------------

    def weigh(self, span_s: float, view: Sites) -> None:
        since_s = self._ctx.world.now_s() - ENTRY_S
        self._entries = {node: entry for node, entry in self._entries.items() if entry[1] > since_s}
        others = [seen.entry for seen, _ in self._entries.values() if seen.entry.node not in view.of]
        for cell, users in self._cells.items():
            others.append(_any_host_of(cell))
            self._count(cell, users.uses, span_s)
        self._sites = Sites((*view.of.values(), *others), self._cells_s) if others else view
        demand, self._demand = self._demand, {}
        servers = {port: (vms, self._sites_of(vms)) for port, vms in self._served().items()}
        # With round-robin balancing, each VM serves a share of all users.
        turns = {entry.port for entry in self._ve.published if not entry.nearest}
        alike: dict[object, tuple[Waits | None, float]] = {}
        for spec, vm, place in self._running():
            ports = tuple(port for port, (vms, _) in servers.items() if spec.id in vms)
            key = spec.near_to, place.site, ports
            if key not in alike and spec.near_to != USERS:
                alike[key] = self._fixed_waits(spec.near_to, place.site), 1.0
            elif key not in alike:
                others_at = {port: set(servers[port][1] - Counter([place.site])) for port in {*ports} - turns}
                used = [
                    (demand[port], others_at.get(port, set())) for port in ports or servers if port in demand
                ]
                trips = sum(sum(each.trips.values()) for each, _ in used)
                alike[key] = users_waits(self._sites, place.site, used) if trips else None, trips
            waits, trips = alike[key]
            vm.account.note(waits, span_s)
            if waits:
                vm.waits, vm.trips = waits, trips
            vm.refusals = {site: retry for site, retry in vm.refusals.items() if site in vm.account.leads}

    def _fixed_waits(self, near: str, here: str) -> Waits | None:
        """One round trip to a site or an address."""
        if named := site_in(near):
            at_s = {site: self._sites.rtt_s(site, named) for site in (here, named, *self._sites.names)}
        else:
            at_s = self._sites.to_address_s(self._measured_s.get(near, {}))
            if at_s and here not in at_s:
                at_s[here] = min(rtt_s + self._sites.rtt_s(here, by) for by, rtt_s in at_s.items())
        return Waits(at_s.pop(here), at_s) if at_s else None

    def _served(self) -> dict[int, set[str]]:
        """The VMs behind each published port."""
        served: dict[int, set[str]] = {}
        for entry in self._ve.published:
            served.setdefault(entry.port, set()).update(entry.vms)
        return served

    def _sites_of(self, vms: Iterable[str]) -> Counter[str]:
        return Counter(self._places[vm].site for vm in vms if vm in self._places)

    def _running(self) -> Iterator[tuple[VmSpec, _Vm, _Place]]:
        """The VMs that the rule may move now."""
        for spec in self._ve.on if self._ve.state is VeState.RUNNING and self._ve.settled else ():
            place = self._places.get(spec.id)
            if spec.id in self._vms and place and not place.moving_to:
                yield spec, self._vms[spec.id], place

    def _move_s(self, place: _Place, site: str) -> float:
        if site in self._cells and not site_in(place.instance.spec.near_to):
            return max(move_cost(place.instance).duration_s, OTHER_CELL_S)
        replica = place.instance.replica
        there = replica in self._sites.of and self._sites.site_of(replica) == site
        return move_cost(place.instance, replica if there else "").duration_s

    # --- acting -----------------------------------------------------------------------------------------

    async def act(self) -> None:
        if self._polling or not self._vms or self._ve.state is not VeState.RUNNING:
            return
        if self._ctx.world.now_s() >= self._poll_s or (not self._moving and self._choice()):
            self._polling = True
            await self._poll()
            self._polling = False
        if not self._moving and (choice := self._choice()):
            self._moving = True
            await self._move(*choice)
            self._moving = False

    async def _poll(self) -> None:
        """Locate the VMs on their last known hosts. Search all hosts for missing VMs, with back-off."""
        ctx = self._ctx
        self._poll_s = ctx.world.now_s() + POLL_S
        hosts = {node for place in self._places.values() for node in (place.node, place.moving_to) if node}
        snapshots = await ctx.surveyor.some_hosts(sorted(filter(_is_local, hosts)))
        wanted = {vm.id for vm in self._ve.on}
        places = self._places_in(snapshots)
        if wanted - places.keys() and ctx.world.now_s() >= self._search.at_s:
            places = self._places_in((await ctx.poll(self._ve.name)).snapshots)
            self._search = self._search.failed("", ctx.world.now_s()) if wanted - places.keys() else _Retry()
        for name, vm in self._vms.items():
            if name in places and places[name].site != vm.site:
                vm.site = places[name].site
                self._forget_leads(name)
        self._places = places
        addresses = {vm.near_to for vm in self._ve.vms if range_in(vm.near_to)}
        self._measured_s = await round_trips_s(ctx.calls, self._members(), addresses)
        await self._ask_cells()

    async def _ask_cells(self) -> None:
        found: RemoteUsersFound | None = None
        if self._ve.is_part and any(vm.near_to and not site_in(vm.near_to) for vm in self._ve.on):
            found = await self._ctx.calls.reply(HANDOVER, partial(FindRemoteUsers, ve=self._ve.name), POLL_S)
        self._cells, self._cells_s = (found.cells, found.rtt_s) if found else ({}, {})
        for cell, users in self._cells.items():
            for each in users.rtt_s.keys() & self._measured_s.keys():
                self._measured_s[each][_any_host_of(cell).node] = users.rtt_s[each]

    def _places_in(self, snapshots: dict[str, Snapshot]) -> dict[str, _Place]:
        return {
            view.instance.spec.id: _Place(node, snapshot.node.site.lower(), view.instance, view.migrating_to)
            for node, snapshot in snapshots.items()
            for view in snapshot.vms
            if view.instance.spec.ve == self._ve.name and view.instance.state is VmState.RUNNING
        }

    def _members(self) -> list[Member]:
        known = self._sites.of | {member.node: member for member in self._ctx.members}
        return [member for node, member in known.items() if _is_local(node)]

    def _forget_leads(self, moved: str) -> None:
        """Reset the latency savings of a VM that changed site, and of the VMs that share its users."""
        fellows = {vm for vms in self._served().values() if moved in vms for vm in vms}
        for spec in self._ve.vms:
            if spec.id in self._vms and (spec.id == moved or (spec.id in fellows and spec.near_to == USERS)):
                self._vms[spec.id].account.leads.clear()
                self._vms[spec.id].waits = None

    def _choice(self) -> tuple[VmSpec, str] | None:
        """Choose the due migration with the highest ratio of saved latency to migration time."""
        now_s, best = self._ctx.world.now_s(), list[tuple[float, VmSpec, str]]()
        for spec, vm, place in self._running():
            move_s = {site: self._move_s(place, site) for site in vm.account.leads}
            due = vm.account.due(move_s, now_s, counted=spec.near_to == USERS)
            # The next best site will do only where the better ones refuse the VM, not while they are busy.
            for site in due:
                retry = vm.refusals.get(site, _Retry())
                if retry.at_s <= now_s:
                    best.append((vm.account.leads[site].saved_s / move_s[site], spec, site))
                if retry.at_s <= now_s or not retry.wait_s:
                    break
        return max(best, key=lambda move: move[0])[1:] if best else None

    async def _move(self, spec: VmSpec, site: str) -> None:
        ctx, vm = self._ctx, self._vms[spec.id]
        cause, known = self._cause(spec, site), [m.node for m in self._members() if m.site.lower() == site]
        known = ctx.world.random.sample(known, min(len(known), HOSTS_MAX))
        try:
            if self._ve.is_part and not known and await self._is_other_cell(site):
                await self._hand_over(spec.id, vm, site, cause)
                return
            move = await plan_move(ctx, self._ve, spec.id, site, known)
        except Busy as error:
            vm.refusals[site] = _Retry(error.message)
            return
        except LucError as error:
            self._refused(spec.id, vm, site, error.message)
            return
        if self._vms.get(spec.id) is not vm:
            return
        if place := self._places.get(spec.id):
            self._places[spec.id] = msgspec.structs.replace(place, moving_to=move.destination)
        answer = (await ctx.act({spec.id: move}, {spec.id: move.source}, cause))[spec.id]
        outcome, now_s = outcome_of(spec.id, move.source, answer, VmState.RUNNING), ctx.world.now_s()
        self._poll_s = 0.0
        if outcome.ok:
            vm.account.moved(now_s)
            vm.last_move, vm.moved_s = f"{move.source} -> {move.destination}: {cause}", now_s
        else:
            self._refused(spec.id, vm, site, outcome.error)
            if outcome.duration_s or answer is None:  # it has cost as much as a migration
                vm.account.moved(now_s)
        await self._poll()

    async def _is_other_cell(self, site: str) -> bool:
        return all(member.site.lower() != site for member in (await self._ctx.survey()).members)

    async def _hand_over(self, name: str, vm: _Vm, site: str, cause: str) -> None:
        if self._vms.get(name) is not vm or (place := self._places.get(name)) is None:
            return
        request = partial(MigrateToSite, vm=name, site=site, cause=cause)
        answer: Managed | None = await self._ctx.calls.reply(address(place.node, HANDOVER), request, POLL_S)
        self._poll_s = 0.0
        if answer is None or answer.outcomes:
            vm.account.moved(self._ctx.world.now_s())
        if why := (answer.error or answer.outcomes[0].error) if answer else f"{place.node} did not answer":
            self._refused(name, vm, site, why)

    def _refused(self, name: str, vm: _Vm, site: str, why: str) -> None:
        retry = vm.refusals.get(site, _Retry())
        if not retry.wait_s:
            self._ctx.world.emit(
                EventKind.NEAR_REFUSED, name, f"cannot move to {_site(site)}: {why}", site=site
            )
        vm.refusals[site] = retry.failed(why, self._ctx.world.now_s())

    # --- explaining -------------------------------------------------------------------------------------

    def _cause(self, spec: VmSpec, site: str) -> str:
        vm = self._vms[spec.id]
        if site_in(spec.near_to) == site or vm.waits is None or site not in vm.waits.at_s:
            return f"near {spec.near_to}"
        now_ms, there_ms = (1000 * wait_s / vm.trips for wait_s in (vm.waits.now_s, vm.waits.at_s[site]))
        return f"near {spec.near_to}: {there_ms:.0f} ms at {_site(site)} instead of {now_ms:.0f} ms"

    def _state(self, spec: VmSpec) -> str:
        vm, place = self._vms[spec.id], self._places.get(spec.id)
        if place is None or self._ve.state is not VeState.RUNNING:
            return "no host is known to run it"
        if place.moving_to:
            return f"moves to {place.moving_to}"
        if len({place.site, *self._sites.names}) == 1 and site_in(spec.near_to) in ("", place.site):
            return "stays: all hosts are of one site"
        if not (ranked := vm.account.ranked()):
            if range_in(spec.near_to) and not self._measured_s.get(spec.near_to):
                return "stays: no host has carried a connection with that address"
            if spec.near_to == USERS and not (self._entries or any(it.uses for it in self._cells.values())):
                return "stays: no users"
            if spec.near_to == USERS and vm.waits and _better_elsewhere(vm.waits):
                return "stays: its users are quiet"
            return "stays: no site is nearer" if vm.waits else "the sites are about to be compared"
        site, lead = ranked[0], vm.account.leads[ranked[0]]
        if retry := vm.refusals.get(site):
            return f"cannot move to {_site(site)}: {retry.why}"
        move_s = self._move_s(place, site)
        patience_s = vm.account.patience_s(move_s, self._ctx.world.now_s())
        text = f"{_site(site)} has been nearer for {lasted(lead.lasted_s)} of {lasted(patience_s)}"
        if spec.near_to == USERS and lead.saved_s < move_s:
            text += f", and would have saved {lasted(lead.saved_s)} of the {lasted(move_s)} that a move takes"
        return text

    def explain(self) -> Nearness:
        now_s, rows = self._ctx.world.now_s(), []
        for spec in (spec for spec in self._ve.vms if spec.id in self._vms):
            vm, place = self._vms[spec.id], self._places.get(spec.id)
            last = vm.last_move and f"{lasted(now_s - vm.moved_s)} ago, {vm.last_move}"
            where = (place.node, place.site) if place else ("", "")
            rows.append(NearVm(spec.id, spec.near_to, *where, self._state(spec), last))
        served = {port: self._sites_of(vms) for port, vms in self._served().items()}
        reports = [seen for _, (seen, _) in sorted(self._entries.items())]
        reports += [UsersSeen(self._ve.name, _any_host_of(c), 1.0, it.uses) for c, it in self._cells.items()]
        users = (self._sighting(seen, use, served.get(use.port, ())) for seen in reports for use in seen.uses)
        addresses = (
            Sighting(node, self._sites.site_of(node), address, None, 1000 * rtt_s, None)
            for address, measured_s in self._measured_s.items()
            for node, rtt_s in sorted(measured_s.items())
            if node in self._sites.of
        )
        return Nearness(self._ve.name, self._ctx.world.node, tuple(rows), (*users, *addresses))

    def _sighting(self, seen: UsersSeen, use: PortUse, servers: Iterable[str]) -> Sighting:
        site = seen.entry.site.lower()
        onward_ms = min((1000 * self._sites.rtt_s(site, there) for there in servers), default=None)
        rate = use.trips / seen.span_s if seen.span_s else 0.0
        return Sighting(seen.entry.node, site, f"port {use.port}", rate, 1000 * use.rtt_s or None, onward_ms)


def _any_host_of(cell: str) -> Member:
    return Member(f"{cell}/*", "", 0, 0, cell)


def _is_local(host: str) -> bool:
    return "/" not in host


def _better_elsewhere(waits: Waits) -> bool:
    return any(there_s < (1 - MARGIN) * waits.now_s for there_s in waits.at_s.values())


def _site(name: str) -> str:
    return name or "the hosts without a site"
