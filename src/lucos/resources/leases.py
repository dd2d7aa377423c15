"""Self-fencing: keeps this host's lease and ownership records, and limits how long leased VMs may run.

The host renews the lease four times per `ttl_s`. A stopping agent takes a long lease, so that the next agent
finds the VMs running. The hypervisor freezes leased VMs `ttl_s` after the last renewal was *requested* (the
registry starts counting later), less the clock drift and a margin for freezing. Each renewal compares the
local VMs with the held ownership records, which repairs missed events and failed writes.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from math import inf

import msgspec

from lucos.actors import Calls, Reminder, World, perform
from lucos.actors.ports import (
    HYPERVISOR,
    REGISTRY,
    Curb,
    Guard,
    Perform,
    Performed,
    RegistryReply,
)
from lucos.common.errors import ErrorKind, LucError, Refused, RegistryFailed
from lucos.model import Kill
from lucos.model.events import EventKind
from lucos.registry.client import TIMEOUT_S, compare_and_swap
from lucos.registry.encoding import failure, record_of, write
from lucos.resources.claim_index import ClaimIndex
from lucos.resources.host.inventory import Inventory
from lucos.resources.ownership import HOSTS, VMS, Claim, leave_note, without

KILL_TIMEOUT_S = 60.0

Claimed = Callable[[str, ErrorKind], None]
_Done = Callable[[LucError | None], None]


class LeaseSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """[lease]: fencing and failover of the VMs and published addresses of an unreachable host.

    `ttl_s`: failover starts when the host has not renewed its lease for this long.
    `drift`: the maximum relative clock drift between two hosts.
    `margin_s`: self-fencing freezes the VMs this long, plus `drift` x `ttl_s`, before the lease ends.
    `stopped_s`: replaces `ttl_s` when the agent was stopped, or the host shuts down.
    """

    ttl_s: float = 10.0
    drift: float = 0.01
    margin_s: float = 1.0
    stopped_s: float = 600.0

    @property
    def safe_s(self) -> float:
        """How long VMs may run after the host requested a renewal."""
        return self.safe_part_s(self.ttl_s)

    def safe_part_s(self, ttl_s: float) -> float:
        """As `safe_s`, for a lease of `ttl_s`."""
        return ttl_s * (1.0 - self.drift) - self.margin_s


class Beat(Reminder, frozen=True):
    """The host actor's timer to renew the lease and check ownership records."""


def end_here(world: World, calls: Calls, vm: str) -> None:
    """Kill a local VM without an order. The hypervisor reports its end as an event."""
    kill = partial(Perform, action=Kill(vm, world.node))
    calls.ask(HYPERVISOR, kill, KILL_TIMEOUT_S, lambda _done: None)


class Leases:
    """Renews the host's lease on each `Beat`. Without leased VMs it does not poll the registry.

    `flights` are the VMs that have an action in progress.
    """

    def __init__(
        self,
        world: World,
        calls: Calls,
        inventory: Inventory,
        flights: Container[str],
        settings: LeaseSettings,
        on_regained: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_regained = on_regained
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._flights = flights
        self._settings = settings
        self._ttl_s = settings.ttl_s
        self._on_long_lease: Callable[[float, str], None] | None = None
        self._curbed = False  # whether a previous agent's longer deadline has been cut to ours
        self._until_s = -inf
        self._beating = False
        self._awaiting_lease: list[_Done] = []
        self._lost = False
        self._seen = False  # whether the inventory has been read
        # After an agent restart, a lost lease or a failed write, records may name this host for absent VMs.
        self._unread = True
        self._reading = False
        self._index = ClaimIndex(world, calls)
        self._held: set[str] = set()
        self._keeping: set[str] = set()  # VMs whose records are being rewritten
        self._shared: set[str] = set()  # VMs whose records may also name a migration's other end
        self._missed: set[str] = set()  # held, but not here at the last beat
        self._fenced: set[str] = set()  # VMs taken over by others, until the local copy has ended
        self._leaving: dict[str, str] = {}  # VM -> how it ended, until its record is released
        self.newly_leased: set[str] = set()  # VMs that stay held while the hypervisor makes them leased

    @property
    def lasts(self) -> bool:
        """Whether leased VMs may run here now."""
        return self._world.now_s() < self._until_s

    def holds(self, vm: str) -> bool:
        """Whether a leased VM that is here may run."""
        return self.lasts and vm in self._held

    # --- calls from the host actor ------------------------------------------------------------------------

    def prepare(self, vm: str) -> None:
        """Take the lease and index a VM, beside the steps that precede `begin`, which retries both."""

        async def add() -> None:
            with suppress(LucError):
                await self._index.add(vm)

        self._have_lease(lambda error: None if error else perform(add()))

    def begin(self, vm: str, then: Claimed) -> None:
        """Take ownership of a VM before it starts here. `then` gets an error and its kind, or ""."""
        here = self._world.node

        def claim(before: Claim | None) -> Claim:
            if before is not None and before.nodes not in ((), (here,)):
                self.check(vm)  # the target of an interrupted migration may never remove itself
                raise Refused(f"{vm} may still run on {' or '.join(before.nodes)}; luc ps shows where")
            joined = (before or Claim()).joined(here)
            return msgspec.structs.replace(joined, epoch=joined.epoch + 1)

        self._own(vm, claim, then, likely_new=True)

    def expect(self, vm: str, source: str, then: Claimed) -> None:
        """Add this host to the record of a VM that will migrate from `source`; `then` as in `begin`."""

        def join(before: Claim | None) -> Claim:
            if before is None or source not in before.nodes or source in before.fenced:
                raise Refused(f"{source} does not own {vm}; luc ps shows where it runs")
            return before.joined(self._world.node)

        self._shared.add(vm)
        self._own(vm, join, then)

    def check(self, vm: str) -> None:
        """Reread the VM's record at the next beat: a migration failed, or another host changed it."""
        if vm in self._held:
            self._shared.add(vm)

    def ended(self, vm: str, how: str = "") -> None:
        """Release a VM that is gone. `how` it ended by itself; "" if it ended by order or migrated."""
        if vm in self._held:
            self._held.discard(vm)
            self._give_up(vm, how)

    def poll(self) -> None:
        """Start the beats if leased VMs are here. Called after each reading of the inventory."""
        self._seen = True
        if not self._beating and self._inventory.traits.leased:
            self.beat()

    def beat(self) -> None:
        """Renew the lease, then reconcile the ownership records with the local VMs."""
        if self._held and not self.lasts and not self._lost:
            self._lost = True
            text = f"{len(self._held)} VMs are frozen: the registry does not answer"
            self._world.emit(EventKind.LEASE_LOST, self._world.node, text)
        self._beating = bool(self._inventory.traits.leased or self._held or self._leaving or self._fenced)
        if self._beating:
            self._world.after(self._settings.ttl_s / 4, Beat())
            self._renew(lambda error: self._reconcile() if self._seen and not error else None)

    def lengthen(self) -> None:
        """Take the long lease now. The voters may shut down before the local VMs are saved."""
        if self._held and self._ttl_s < self._settings.stopped_s:
            self._ttl_s = self._settings.stopped_s
            self._renew(lambda error: None if error else self._reconcile())

    def take_long_lease(self, then: Callable[[float, str], None]) -> None:
        """Take a long lease before the agent stops. `then` gets its duration and an error text."""

        def renewed(error: LucError | None) -> None:
            if error or not self._seen:
                self._long_lease_taken(
                    error.message if error else f"{self._world.node} has not read its VMs yet"
                )
            else:
                self._reconcile()

        def noted(written: bool) -> None:
            if written:
                perform(self._index.host_rewritten())
            if self._inventory.traits.leased or self._held:
                # All later renewals are long too. The registry gets the new deadline before the hypervisor.
                self._ttl_s = max(self._ttl_s, self._settings.stopped_s)
                self._renew(renewed)
            else:
                self._long_lease_taken("")

        self._on_long_lease = then
        here = {sample.spec.id: str(sample.state) for sample in self._inventory.present()}
        leave_note(self._calls, self._world.node, here, noted)

    def _long_lease_taken(self, why: str) -> None:
        then, self._on_long_lease = self._on_long_lease, None
        if then is not None:
            then(max(0.0, self._until_s - self._world.now_s()), why)

    # --- the lease --------------------------------------------------------------------------------------

    def _have_lease(self, then: _Done) -> None:
        if not self._seen:
            # A frozen VM of the same name may be here, and taking ownership would unfreeze it.
            then(Refused(f"{self._world.node} has not read its VMs yet"))
            return
        renewed = self._beating and self.lasts  # one that nobody renews may end before the first beat
        self._start_beats()
        if renewed:
            then(None)
            return
        self._awaiting_lease.append(then)
        if len(self._awaiting_lease) == 1:
            self._renew(self._got_lease)

    def _start_beats(self) -> None:
        if not self._beating:
            self._beating = True
            self._world.after(self._settings.ttl_s / 4, Beat())

    def _got_lease(self, error: LucError | None) -> None:
        waiting, self._awaiting_lease = self._awaiting_lease, []
        for then in waiting:
            then(error)

    def _renew(self, then: _Done) -> None:
        if not self._curbed:
            self._curb(then)
            return
        here, asked_s, ttl_s = self._world.node, self._world.now_s(), self._ttl_s

        def leased(reply: RegistryReply | None) -> None:
            if why := failure(reply):
                then(RegistryFailed(why))
            elif reply is not None and reply.ok:
                self._renewed(asked_s + self._settings.safe_part_s(ttl_s))
                then(None)
            else:
                self._calls.ask(REGISTRY, write(HOSTS.key(here), b"", 0), TIMEOUT_S, made)

        def made(reply: RegistryReply | None) -> None:
            if why := failure(reply):
                then(RegistryFailed(why))
                return
            if reply is not None and reply.ok:
                self._index.host_created()
            self._renew(then)

        lease = HOSTS.lease(here, ttl_s, here)
        self._calls.ask(REGISTRY, lease.request, self._settings.ttl_s / 4, leased)

    def _curb(self, then: _Done) -> None:
        """Before the first renewal, which shortens any long lease that the previous agent left.

        The hypervisor's deadline is shortened first, so that no VM outlives the lease. While the registry
        does not answer, lease and deadline stay as they are. A host without a record has no earlier lease.
        """
        here, asked_s, ttl_s = self._world.node, self._world.now_s(), self._ttl_s

        def found(reply: RegistryReply | None) -> None:
            record = record_of(reply, HOSTS.key(here))
            if why := failure(reply):
                then(RegistryFailed(why))
            elif reply is not None and reply.ok:
                self._curbed = True
                self._renewed(asked_s + self._settings.safe_part_s(ttl_s))
                self._index.host_created()
                then(None)
            elif record is None or record.holder != here:
                curbed()
            else:
                curb = partial(Curb, until_s=self._world.now_s() + self._settings.safe_s)
                self._calls.ask(HYPERVISOR, curb, TIMEOUT_S, on_done)

        def on_done(done: Performed | None) -> None:
            if done is None or not done.ok:
                then(Refused(done.error if done else "the hypervisor did not answer in time"))
            else:
                curbed()

        def curbed() -> None:
            self._curbed = True
            leave_note(self._calls, here, {}, lambda written: perform(noted(written)))

        async def noted(written: bool) -> None:
            if written:
                await self._index.host_rewritten()
            self._renew(then)

        self._calls.ask(
            REGISTRY, partial(HOSTS.lease(here, ttl_s, here).create_request, b""), TIMEOUT_S, found
        )

    def _renewed(self, until_s: float) -> None:
        if not self.lasts:
            # The lease had expired and other hosts may have taken the VMs, so rewrite each record first.
            self._held.clear()
            self._index.forget_stored()
            self._unread = True
            if self._until_s > -inf:
                self._on_regained()
        if self._lost:
            self._lost = False
            self._world.emit(
                EventKind.LEASE_REGAINED,
                self._world.node,
                "its VMs continue, except those that other hosts took over",
            )
        self._until_s = max(self._until_s, until_s)

    def _guard(self) -> None:
        """Send the hypervisor the deadline and the VMs that may run, unless records are being rewritten."""
        if self._keeping:
            return
        guard = partial(Guard, self._until_s, tuple(sorted(self._held)))
        if self._on_long_lease is None:
            self._world.send(HYPERVISOR, guard())
        else:
            self._calls.ask(HYPERVISOR, lambda c: guard(call_id=c), TIMEOUT_S, self._guarded)

    def _guarded(self, done: Performed | None) -> None:
        """The hypervisor has answered, so a stopping agent may exit."""
        ok = done is not None and done.ok
        self._long_lease_taken("" if ok else "the hypervisor did not answer in time")

    # --- the ownership records --------------------------------------------------------------------------

    def _own(
        self, vm: str, change: Callable[[Claim | None], Claim], then: Claimed, *, likely_new: bool = False
    ) -> None:
        def done(error: LucError | None) -> None:
            if error:
                then(error.message, error.kind)
            else:
                then("", ErrorKind.NONE)

        self._have_lease(lambda error: done(error) if error else self._write(vm, change, done, likely_new))

    def _write(self, vm: str, change: Callable[[Claim | None], Claim], then: _Done, likely_new: bool) -> None:
        """Write the ownership record, and let the VM run."""

        def written(error: LucError | None) -> None:
            if error is None and not self.lasts:
                error = Refused(f"{self._world.node} has lost its lease; luc doctor there says why")
            if error is None:
                self._held.add(vm)
                self._start_beats()  # they stop during a slow write, if the host has no other leased VM
                self._guard()
            elif isinstance(error, RegistryFailed):
                self._unread = True
            then(error)

        self._leaving.pop(vm, None)
        perform(self._update(vm, change, written, likely_new=likely_new))

    async def _update(
        self, vm: str, change: Callable[[Claim | None], Claim], then: _Done, *, likely_new: bool = False
    ) -> None:
        """Make a change that may add this host to a record."""
        try:
            await self._index.add(vm)
            await compare_and_swap(self._calls, VMS.key(vm), Claim, change, likely_new=likely_new)
        except LucError as error:
            then(error)
        else:
            then(None)

    def _reconcile(self) -> None:
        """Take ownership of local VMs that lack it. Release VMs that were missing at two beats in a row."""
        traits = self._inventory.traits
        pending = self._leaving or self._fenced or self._shared or self._missed or self._unread
        if self._held == traits.leased and not (pending or traits.moving):
            self._guard()
            return
        for vm, how in list(self._leaving.items()):
            self._give_up(vm, how)
        for vm in sorted(self._fenced):
            if self._inventory.get(vm) is None:
                self._unfence(vm)
        for sample in self._inventory.present():
            if not sample.spec.leased and sample.spec.id not in self.newly_leased:
                self.ended(sample.spec.id)  # its VE turned restarts off
        leased = (sample for sample in self._inventory.present() if sample.spec.leased)
        present = {s.spec.id: s for s in leased if s.crosses_in or not s.incoming}
        for vm, sample in sorted(present.items()):
            alone = vm not in self._flights and not sample.migrating
            if vm not in self._held or (alone and vm in self._shared):
                self._keep(vm, alone)
        elsewhere = self._held - present.keys() - self._inventory.reservations.keys() - self.newly_leased
        missing = {vm for vm in elsewhere if vm not in self._flights}
        for vm in sorted(missing & self._missed):
            self.ended(vm, "lost")
        self._missed = missing
        if self._unread and not self._reading:
            perform(self._read())
        self._guard()

    def _keep(self, vm: str, alone: bool) -> None:
        """Rewrite a local VM's record, or kill the VM if the record excludes or fences this host."""
        here = self._world.node

        def keep(before: Claim | None) -> Claim:
            if before is None:
                return Claim((here,), 1)
            if here not in before.nodes:
                raise _TakenOver(f"taken over by {' or '.join(before.nodes) or 'others'}: it ends here")
            if here in before.fenced:
                raise _TakenOver(f"it was stopped while {here} was unreachable")
            return msgspec.structs.replace(before, nodes=(here,)) if alone else before

        def kept(error: LucError | None) -> None:
            self._keeping.discard(vm)
            if error is None:
                self._held.add(vm)
                if alone:
                    self._shared.discard(vm)
            elif isinstance(error, _TakenOver):
                self._fenced.add(vm)
                self._world.emit(EventKind.VM_FENCED, vm, error.message)
                end_here(self._world, self._calls, vm)
            self._guard()

        self._keeping.add(vm)
        perform(self._update(vm, keep, kept))

    def _give_up(self, vm: str, how: str) -> None:
        here = self._world.node

        def left(before: Claim | None) -> Claim | None:
            if before is None or here not in before.nodes or vm not in self._leaving:
                return before
            return without(before, here, how)

        def written(error: LucError | None, _claim: Claim | None) -> None:
            if error is None:
                self._leaving.pop(vm, None)

        self._shared.discard(vm)
        self._leaving[vm] = how
        VMS.update_then(self._calls, vm, left, written)

    def _unfence(self, vm: str) -> None:
        here = self._world.node

        def ended(before: Claim | None) -> Claim | None:
            return without(before, here, before.ended) if before and here in before.fenced else before

        def written(error: LucError | None, _claim: Claim | None) -> None:
            if error is None:
                self._fenced.discard(vm)

        VMS.update_then(self._calls, vm, ended, written)

    async def _read(self) -> None:
        """Find records that name this host for absent VMs. The next beats release them."""
        self._unread, self._reading = False, True
        try:
            claims = await self._index.claims()
        except LucError:
            self._unread, claims = True, {}
        self._reading = False
        for vm, claim in claims.items():
            if self._world.node in claim.fenced:
                self._fenced.add(vm)
            elif self._world.node in claim.nodes and self._inventory.get(vm) is None:
                self._held.add(vm)


class _TakenOver(Refused):
    """The ownership record names other hosts, or none."""
