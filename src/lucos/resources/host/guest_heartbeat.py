"""Guest watchdog. The host kills a guest that has answered before and then stops responding.

Killing a healthy guest is worse than missing a hung one. So only a ping that reached a running guest counts,
and only the time in which the guest could have had a CPU.
"""

from __future__ import annotations

from collections.abc import Container
from functools import partial

import msgspec

from lucos.actors import Calls, Reminder, World
from lucos.actors.ports import AGENT_PORT, HYPERVISOR, MINI_PORT, Ping, Pinged
from lucos.model import VmSpec, VmState
from lucos.model.events import EventKind
from lucos.resources.host.inventory import Inventory
from lucos.resources.host.kills import ENDS, Kills

MISSED_MAX = 3
BEAT_MIN_S = 0.1
AGENT_BEAT_MIN_S = 10.0
"""A ping of a hung guest occupies a worker of libvirtd for seconds."""
AGENT_SILENCE_MIN_S = 360.0
"""A healthy guest may wait five minutes for its disk, and qemu-guest-agent with it."""
NOTICE_S = 120.0
"""Time for a guest to boot, or to upgrade its agent, before the user hears that it has no heartbeat."""
NO_AGENT = "its guest runs no qemu-guest-agent"
SILENT = "its guest does not answer"
BUSY = "its guest's agent does not answer, but the guest uses its disk or network"
_ANSWER_S = 60.0


class Pulse(Reminder, frozen=True):
    """Timer of the host actor: ping this guest."""

    vm: str


class _Guest(msgspec.Struct):
    """`armed`: it has answered since its boot. `last`: the latest ping that it missed, and when."""

    heard_s: float
    armed: bool = False
    port: str = MINI_PORT
    missed: int = 0
    silent_s: float = 0.0
    last: tuple[Pinged, float] | None = None
    io_count: int = -1
    worked: bool = False
    note: str = ""

    def reset(self) -> None:
        self.missed, self.silent_s, self.last = 0, 0.0, None

    def miss(self, ping: Pinged, now_s: float, cpus: int) -> None:
        if ping.io_count != self.io_count:
            self.worked = self.io_count >= 0
            self.reset()
        elif self.last:
            before, before_s = self.last
            waited_s = max(ping.run_delay_s - before.run_delay_s, 0.0) / cpus
            self.silent_s += max(now_s - before_s - waited_s, 0.0)
        self.missed, self.last, self.io_count = self.missed + 1, (ping, now_s), ping.io_count

    def hangs(self, spec: VmSpec) -> bool:
        if not self.armed or self.missed < MISSED_MAX:
            return False
        if self.port == MINI_PORT:
            return self.silent_s >= spec.heartbeat_s
        # Only the agent may be at fault, so nothing is gained unless the VM starts again.
        return spec.leased and self.silent_s >= AGENT_SILENCE_MIN_S


class Heartbeats:
    """Pings guests. The host actor forwards each `Pulse`. VMs in `flights` have an action in progress."""

    def __init__(
        self, world: World, calls: Calls, inventory: Inventory, flights: Container[str], kills: Kills
    ) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._flights = flights
        self._kills = kills
        self._guests: dict[str, _Guest] = {}

    def note(self, vm: str) -> str:
        """Why a VM that should have a heartbeat has none, or ""."""
        return self._guests[vm].note if vm in self._guests else ""

    def poll(self) -> None:
        """Start pinging new VMs. Called after each reading of the inventory."""
        for sample in self._inventory.present() if self._inventory.traits.beating else ():
            if sample.spec.heartbeat_s and sample.spec.id not in self._guests:
                self._guests[sample.spec.id] = _Guest(self._world.now_s())
                self._world.after(max(sample.spec.heartbeat_s, BEAT_MIN_S), Pulse(sample.spec.id))

    def changed(self, vm: str, change: str) -> None:
        """Reset a guest that paused, ended or rebooted."""
        if vm not in self._guests:
            return
        if change in ("paused", "resumed"):
            self._guests[vm].reset()
        elif change in ENDS:
            self._guests[vm] = _Guest(self._world.now_s())

    def forward(self, ping: Ping, sender: str) -> None:
        """Ping a guest for a health check."""

        def answered(answer: Pinged | None) -> None:
            if answer:
                self._world.send(sender, msgspec.structs.replace(answer, call_id=ping.call_id))

        self._calls.ask(HYPERVISOR, partial(Ping, vm=ping.vm), _ANSWER_S, answered)

    def beat(self, vm: str) -> None:
        sample, guest = self._inventory.get(vm), self._guests.get(vm)
        if sample is None or guest is None or not sample.spec.heartbeat_s:
            self._guests.pop(vm, None)
            return
        then = partial(self._answered, sample.spec, guest, self._world.now_s())
        if sample.state is VmState.RUNNING and vm not in self._flights and not sample.migrating:
            ping = partial(Ping, vm=vm, for_s=min(sample.spec.heartbeat_s, _ANSWER_S / 2))
            self._calls.ask(HYPERVISOR, ping, _ANSWER_S, then)
        else:
            guest.reset()
            then(None)

    def _answered(self, spec: VmSpec, guest: _Guest, asked_s: float, ping: Pinged | None) -> None:
        vm, now_s = spec.id, self._world.now_s()
        if ping is None or (ping.ok and not ping.port) or vm in self._flights:
            guest.last = None
        elif guest is self._guests[vm]:  # else the answer is from before a boot
            self._judge(spec, guest, ping)
        period_s = max(spec.heartbeat_s, AGENT_BEAT_MIN_S if guest.port == AGENT_PORT else BEAT_MIN_S)
        self._world.after(max(asked_s + period_s - now_s, 0.0 if guest.port else 1.0), Pulse(vm))

    def _judge(self, spec: VmSpec, guest: _Guest, ping: Pinged) -> None:
        vm, now_s, guest.port = spec.id, self._world.now_s(), ping.port
        if ping.ok:
            if guest.note:
                self._world.emit(EventKind.VM_HEARTBEAT, vm, "its guest answers")
            self._guests[vm] = _Guest(now_s, armed=True, port=ping.port)
            return
        if ping.port:
            guest.miss(ping, now_s, spec.cpu)
        else:  # the guest has closed the port, which one that hangs cannot do
            guest.armed = False
        if guest.hangs(spec):
            text = f"gave no sign of life for {now_s - guest.heard_s:.0f} s, and is ended"
            self._world.emit(EventKind.VM_HUNG, vm, text)
            self._kills.end(vm)
            guest.reset()
        elif now_s >= guest.heard_s + NOTICE_S:
            note = (
                NO_AGENT if not ping.port else BUSY if guest.worked and guest.silent_s < NOTICE_S else SILENT
            )
            if note != guest.note:
                guest.note = note
                self._world.emit(EventKind.VM_NO_HEARTBEAT, vm, note)
