"""A random history of the commands that people type, on simulated hosts that fail, under the laws of volumes.

Commands go through the agent's own operations. The same seed gives the same history.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import cache, partial
from math import inf
from random import Random
from typing import Any, NamedTuple, NoReturn, TypeVar
from unittest.mock import patch

import msgspec

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records import checkpoints
from lucos.environments.records.disk_claims import DISKS, DiskRecord
from lucos.environments.records.undo_log import UNDO, Undo
from lucos.environments.records.ves import VES
from lucos.environments.rename.intent import RENAMES, Phase
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.vefile.recorded import current_text, staying
from lucos.environments.workflows.disks import expiry
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Outcome, Resources, VeCheckpoint, VeState, VirtualEnvironment
from lucos.model.lifecycle import VolumeState
from lucos.model.ve.edits import DiskEdit, Edits
from lucos.model.ve.rename import NameChange
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.encoding import value_of
from lucos.resources.host.settings import HostSettings
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.simulator.invariants.volumes import VolumeInvariants, Writes
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from lucos.volumes import settings
from lucos.volumes.lineage import Lineage, Volume, Why
from lucos.volumes.messages import TendVolumes
from lucos.volumes.records import VOLUMES
from lucos.volumes.settings import VolumeSettings

COMMANDS = 20
PATIENCE_S = 60.0
"""After so long a user presses Ctrl-C."""
WRITE_S = 4.0
HOUR_S = 1.0
"""How long an hour lasts for what is set aside, in an `AgingHistory`."""
# Mostly less than the default, whose 336 hours cost as much as several histories.
LIMITS = (*[VolumeSettings(1, 4)] * 10, *[VolumeSettings(2, 24)] * 9, VolumeSettings())
ROOM = Resources(800.0, 4096.0)
NAMES, DATA_DISKS = ("a", "a", "a", "b"), ("d", "d", "e")
CLONE = "x"
"""Also the name of a VM, as the clone of one VM has the name of its VE."""
RESTART = 'restart = "on-failure"'
# Lines of [ve] and of [reliability].
KINDS = (
    *[("", "")] * 3,
    *[("", RESTART)] * 3,
    ('durability = "replicated"', ""),
    ('durability = "every 10 s"', ""),
    ('durability = "every 10 s"', RESTART),
    ('durability = "host"', RESTART),
    ('disk = "fresh"', RESTART),
    ("", f'{RESTART}\nrestart_from = "checkpoint"'),
    ("", f'{RESTART}\nrestart_from = "image"'),
)

T = TypeVar("T")
Work = Callable[[SimulatedAgent], Awaitable[Any]]


class Answer(NamedTuple):
    """`ok`: all of the command was done. `calm`: nothing was out of order meanwhile."""

    ok: bool
    calm: bool
    result: Any = None
    error: str = ""


class Kept(NamedTuple):
    """What a checkpoint has: its VMs, and the writes of its volumes."""

    vms: frozenset[str]
    writes: dict[str, Writes]


@cache
def described(name: str, vms: str, kind: int, disk: str) -> VirtualEnvironment:
    of_ve, reliability = KINDS[kind]
    text = f'[ve]\nname = "{name}"\nimage = "mini"\n{of_ve}\n[reliability]\n{reliability}\n'
    text += "".join(f'[[vm]]\nname = "{vm}"\nmemory_mib = 96\n' for vm in vms)
    return parse_ve(text + (f'[[disk]]\nname = "{disk}"\nvm = "{vms[0]}"\nsize_gib = 1\n' if disk else ""))


class Hosts:
    """The hosts, their guests and their faults. `out` are the hosts that have left or were removed."""

    def __init__(self, seed: int, count: int = 0, volumes: VolumeSettings | None = None) -> None:
        self.seed, self.random = seed, Random(f"{seed}/history")
        count, rate_mibps = count or self.random.choice((2, 3, 3, 3, 4)), self.random.choice((0.2, 0.5, 2.0))
        plans = tuple(HostPlan(f"h{n + 1}", "s1", ROOM, link_mibps=100.0) for n in range(count))
        stay = self.random.random() < 0.8
        self.luc = SimulatedCluster(
            seed,
            Platform((SitePlan("s1"),), plans),
            overlay="oracle",
            host=HostSettings(ROOM, notices=True),
            fleet=FleetSettings(disks_stay=stay, upload_mibps=rate_mibps, disk_copy_mibps=rate_mibps / 2),
            volumes=volumes,
            keep_events=False,
        )
        self.simulation, self.fleet, self.store = self.luc.simulation, self.luc.fleet, self.luc.fleet.store
        self.fleet.disks.late_share = 0.3
        self.fleet.disks.drive_mib = dict.fromkeys(self.luc.names, 1 << 30)  # so all keepers go on looking
        self.laws = VolumeInvariants(self.luc, self.fail)
        self.lines: list[str] = []
        self.counts: Counter[str] = Counter()
        self.out: set[str] = set()
        self.troubles: dict[str, Callable[[], None]] = {}  # with how each ends
        self._broken = ""
        self.simulation.listeners.append(self._hear)
        self.simulation.schedule(WRITE_S, self._write_on)
        self.note(
            f"{count} hosts; disks go at {rate_mibps} MiB/s; VMs {'stay' if stay else 'go'} at power cuts"
        )

    def note(self, text: str) -> None:
        self.lines.append(f"{self.simulation.now_s:8.3f} {text}")

    def _hear(self, event: Event) -> None:
        if event.kind.startswith(("vm.", "ve.", "volume.", "actor.")) and event.kind != "vm.progress":
            self.note(f"        {event.node}: {event.kind} {event.subject}: {event.text}")

    def fail(self, law: int | str, text: str) -> NoReturn:
        """The first finding counts: an actor or an operation may swallow the exception."""
        if not self._broken:
            self._broken = f"{f'invariant {law}' if isinstance(law, int) else law} broken: {text}"
            self.note(self._broken)
        replay = f"pytest tests/invariants/test_histories.py --history-seed {self.seed} -s"
        raise InvariantViolated("\n".join((self._broken, *self.lines, f"replay: {replay}")))

    def check(self) -> None:
        for node, actor, error in self.simulation.failures:
            try:
                raise error
            except Exception:
                self.fail("an actor", f"{actor} on {node}: {error!r}")
        if self._broken:
            self.fail("", "")

    def pass_time(self, duration_s: float) -> None:
        self.simulation.run(self.simulation.now_s + duration_s)
        self.check()

    def records(self, prefix: str, kind: type[T]) -> dict[str, T]:
        found = sorted(self.luc.registry.records.items())
        return {key.removeprefix(prefix): value_of(r, kind) for key, r in found if key.startswith(prefix)}

    def write(self, share: float = 1.0) -> None:
        for _, disk in list(self.laws.in_use()):
            if self.random.random() < share and (number := self.laws.write(disk)):
                self.note(f"        {disk.host.name}: write {number} to {disk.volume}")
                self.counts["writes"] += 1

    def _write_on(self) -> None:
        self.write(0.3)
        self.simulation.schedule(self.random.uniform(0.0, 2 * WRITE_S), self._write_on)

    # --- Faults ---------------------------------------------------------------------------------------

    @property
    def members(self) -> list[str]:
        return [name for name in self.luc.names if name not in self.out]

    def some_host(self) -> str:
        """Mostly one that has disks."""
        used = [
            host.name for host, disks in self.fleet.disks.on.items() if disks and host.name not in self.out
        ]
        return self.random.choice(used * 2 + self.members)

    def trouble(self, name: str, begin: Callable[[], None], end: Callable[[], None], lasts_s: float) -> None:
        if name in self.troubles:
            return
        self.note(f"! {name}")
        self.troubles[name], self.laws.troubled_s = end, inf
        begin()
        self.simulation.schedule(lasts_s, lambda: self.troubles.get(name) is end and self.mend(name))

    def mend(self, name: str) -> None:
        self.note(f"! no longer: {name}")
        self.troubles.pop(name)()
        if not self.troubles:
            self.laws.troubled_s = self.simulation.now_s

    def fault(self, host: str = "", kind: str = "", lasts_s: float = 0.0) -> None:
        luc, host = self.luc, host or self.some_host()
        lasts_s = lasts_s or self.random.choice((1.0, 8.0, 25.0, 25.0, 60.0))
        kind = kind or self.random.choice(
            ("off", "off", "cut", "cut", "agent", "upgrade", "store", "store", "vm")
        )
        self.counts[f"fault {kind}"] += 1
        if host in self.out:
            return
        if kind == "off":
            self.trouble(
                f"{host} is off", partial(luc.crash_host, host), partial(self._power_on, host), lasts_s
            )
        elif kind == "cut":
            self.trouble("a host is cut off", partial(self._cut, host), self._heal, lasts_s)
        elif kind == "store":
            away = self.random.choice(([host], luc.names))
            self.trouble("the store is away", partial(self._hide_store, away), self._show_store, lasts_s)
        elif kind == "vm" and (vms := sorted(self.fleet.running())):
            vm = self.random.choice(vms)
            self.trouble(f"{vm} crashes", partial(self.fleet.crash_vm, vm), lambda: None, 0.0)
        elif kind != "vm" and self.simulation.nodes[host].up:
            end = partial(luc.stop_agent if kind == "upgrade" else self._kill_agent, host)
            self.trouble(f"{host} has no agent", end, partial(self._start_agent, host), min(lasts_s, 25.0))

    def lose_replica_then_host(self) -> None:
        """The host of a replicated disk goes off soon after its replica's, which may be back by then."""
        disk = self.random.choice([disk for _, disk in self.laws.in_use() if disk.replica])
        assert disk.replica
        first, second = disk.replica.host.name, disk.host.name
        self.fault(first, self.random.choice(("off", "cut")), self.random.choice((1.0, 3.0)))
        self.write()
        self.pass_time(self.random.choice((0.5, 2.0, 6.0)))
        self.fault(second, "off", self.random.choice((25.0, 60.0)))
        self.pass_time(15.0)

    def _power_on(self, host: str) -> None:
        if host not in self.out:
            self.luc.repair_host(host)

    def _cut(self, host: str) -> None:
        self.note(f"!   it is {host}")
        self.luc.cut([host])

    def _heal(self) -> None:
        self.luc.heal()
        self.fleet.disks.poll()

    def _hide_store(self, hosts: list[str]) -> None:
        self.note(f"!   for {', '.join(hosts)}")
        self.store.away.update(hosts)

    def _show_store(self) -> None:
        self.store.away.clear()
        self.fleet.disks.poll()

    def _kill_agent(self, host: str) -> None:
        assert self.luc.oracle
        self.simulation.nodes[host].crash()
        self.luc.oracle.crashed(host)

    def _start_agent(self, host: str) -> None:
        if host not in self.out:
            self.luc.start_agent(host)

    def take_out(self, host: str) -> None:
        """It has left or was removed, and is switched off."""
        assert self.luc.oracle
        self.out.add(host)
        if self.fleet.host(host).up:
            self.luc.crash_host(host)
        self.luc.oracle.left(host)
        self.laws.troubled_s = max(self.laws.troubled_s, self.simulation.now_s)


class History(Hosts):
    """`live` types commands, and `end` deletes everything. Both raise `InvariantViolated`."""

    rename_weight = 0

    def __init__(
        self, seed: int, count: int = 0, volumes: VolumeSettings | None = None, *, calm: bool = False
    ) -> None:
        super().__init__(seed, count, volumes)
        self._fault_share = 0.0 if calm else self.random.choice((0.0, 0.15, 0.3, 0.5))
        self._kinds = {name: self.random.choice(self.first_kinds) for name in NAMES}
        self._kept: dict[tuple[str, float], Kept] = {}
        self._deleted = False  # whether a volume was deleted that a checkpoint may need
        self._snapshots: dict[str, dict[int, Writes]] = {}
        self._undone: dict[str, dict[str, Writes]] = {}  # by undo record, what it must bring back
        self._purging = False
        self._values: dict[str, bytes] = {}
        self._journal: list[tuple[str, bytes | None]] = []  # each write of the registry, with what was before
        self._allowances: list[tuple[int, Collection[str]]] = []
        self._renames: set[int] = set()
        self._renamed_at = 0  # in the journal
        self.luc.registry.on_write.append(self._written)

    def _written(self, key: str) -> None:
        self._journal.append((key, self._values.pop(key, None)))
        if record := self.luc.registry.records.get(key):
            self._values[key] = record.value
        if RENAMES.owns(key):
            self._renamed_at = len(self._journal) + 3  # the rest of its transaction
            intent = record and RENAMES.value(record)
            if intent and intent.phase is Phase.MOVING and intent.id not in self._renames:
                self._renames.add(intent.id)
                self._follow(intent.names)
        if self._purging and key.startswith(VOLUMES.prefix):
            self.laws.delete(volume.id for _, volume in self.aside())

    def live(self, commands: int = COMMANDS) -> None:
        self.pass_time(1.0)
        for _ in range(commands):
            self.write(0.8)
            if self.random.random() < self._fault_share / 2:
                self.fault()
                self.pass_time(self.random.choice((0.0, 3.0, 15.0)))
            choices = self._choices()
            self.random.choices([*choices], [*choices.values()])[0]()
            self.pass_time(self.random.choice((0.0, 0.0, 0.0, 0.5, 6.0)))

    clone_weight = 0
    checkpoint_weight = 5
    first_kinds: Sequence[int] = range(len(KINDS))

    def _choices(self) -> dict[Callable[[], None], float]:
        """The commands, with weights that favour those which can do something now."""
        ves, disks, aside = self.ves().values(), self.disks().values(), self.aside()
        runs, kept = bool(self.fleet.running()), bool(self.checkpoints())
        asleep, off = any(ve.state is VeState.SLEEPING for ve in ves), any(ve.off for ve in ves)
        free, down = any(not disk.vm for disk in disks), any(not self.fleet.host(h).up for h in self.members)
        spare, replicated = len(self.members) > 2, any(disk.replica for _, disk in self.laws.in_use())
        weights = {
            self.run: 1.5 if ves else 40,
            self.apply: 3,
            self.edit: 3 * bool(ves),
            self.stop: 6 * runs,
            self.start: (10 if off else 1.5) * bool(ves),
            self.export: 1.5 * off,
            self.remove: 3 * bool(ves),
            self.undo: 2 * bool(self.records(UNDO.prefix, Undo)),
            self.checkpoint: self.checkpoint_weight * runs,
            self.clone: self.clone_weight * bool(ves and CLONE not in self.ves()),
            self.forget: 1.5 * kept,
            self.restore: 5 * kept,
            self.suspend: 1.5 * runs,
            self.resume: 15 * asleep,
            self.rename: self.rename_weight * bool(ves),
            self.migrate: 6 * runs,
            self.create_disk: 0.5 if disks else 2,
            self.attach: 5 * (free and bool(ves)),
            self.detach: 2 * any(disk.vm for disk in disks),
            self.snapshot: 1.5 * bool(disks),
            self.revert: 4 * (free and bool(self._snapshots)),
            self.remove_disk: 1.5 * free,
            self.recover_disk: 3 * bool(aside),
            self.delete_aside: 1 * bool(aside),
            self.fill: 0.2 * bool(aside),
            self.leave: 1.2 * spare,
            self.remove_host: 8 * (spare and down),
            self.join: 3 * bool(self.out),
            self.recover_registry: 0.2,
            self.lose_replica_then_host: 2 * bool(self._fault_share and replicated),
        }
        return {command: weight for command, weight in weights.items() if weight}

    # --- What is on record ----------------------------------------------------------------------------

    def ves(self) -> dict[str, VirtualEnvironment]:
        return self.records(VES.prefix, VirtualEnvironment)

    def disks(self) -> dict[str, DiskRecord]:
        return self.records(DISKS.prefix, DiskRecord)

    def checkpoints(self) -> list[VeCheckpoint]:
        return [
            each
            for each in self.records(checkpoints.CHECKPOINTS.prefix, VeCheckpoint).values()
            if not each.void
        ]

    def aside(self) -> list[tuple[str, Volume]]:
        lineages = sorted(self.laws.lineages.items())
        return [(n, v) for n, each in lineages for v in each.aside if v.state is not VolumeState.DELETED]

    def _some_ve(self, fits: Callable[[VirtualEnvironment], object] = bool) -> VirtualEnvironment:
        ves = [ve for ve in self.ves().values() if ve.vms] or [described("a", "x", 0, "")]
        return self.random.choice([ve for ve in ves if fits(ve)] or ves)

    def _target(self, ve: VirtualEnvironment) -> tuple[str, list[str]]:
        """The VE or one of its VMs, and the VMs that this means."""
        vms = [vm.id for vm in ve.vms]
        vm = self.random.choice(vms)
        return self.random.choice(((ve.name, vms), (vm, [vm])))

    def _some_disk(self, fits: Callable[[DiskRecord], object] = bool) -> str:
        return self.random.choice([name for name, disk in self.disks().items() if fits(disk)] or DATA_DISKS)

    def _settled(self, names: Collection[str]) -> dict[str, Writes]:
        return {name: self.laws.latest[name].writes for name in names if self.laws.is_settled(name)}

    # --- Typing ---------------------------------------------------------------------------------------

    def type(
        self, line: str, work: requests.Request[Any] | Work, back: Collection[str] = (), host: str = ""
    ) -> Answer:
        """Type a command on some host. It lets the volumes in `back` go back in time."""
        up = [name for name in self.members if self.simulation.nodes[name].up]
        reached = [name for name in up if name not in self.luc.registry.cut_off]
        if host not in up and (host or not up):
            return Answer(False, False)
        host, patience_s = host or self.random.choice(reached * 5 + up), PATIENCE_S
        self.note(f"{host}$ luc {line}")
        if self.random.random() < self._fault_share:
            delay_s = self.random.random() * self.random.choice((0.02, 0.1, 1.5, 5.0))
            fault = self.random.choice((self.fault, self.fault, partial(self.fault, host, "agent"), None))
            if fault:
                self.simulation.schedule(delay_s, fault)
            else:
                patience_s = delay_s + 0.05
        self.simulation.schedule(self.random.random(), partial(self.write, 0.5))
        self.laws.allow(back)
        agent, began_s = SimulatedAgent(self.luc, host), self.simulation.now_s

        async def typed() -> Any:
            async with asyncio.timeout(patience_s):
                return await (agent.call(work) if isinstance(work, requests.Request) else work(agent))

        result, error = None, ""
        try:
            result = agent.run(typed())
        except LucError as refusal:
            error = refusal.in_full
        except TimeoutError:
            error = "Ctrl-C"
        self.check()
        for outcome in result if isinstance(result, list) else [result]:
            if isinstance(outcome, Outcome) and not outcome.ok:
                error = f"{outcome.vm}: {outcome.error or outcome.state}"
        self.note(f"    {error or 'done'}")
        verb = " ".join(line.split()[: 2 if line.startswith(("disk", "node")) else 1])
        self.counts[f"{verb} {'failed' if error else 'done'}"] += 1
        self._allowances.append((len(self._journal), back))
        if not error:
            self.laws.done(back)
        return Answer(not error, self.laws.troubled_s < began_s, result, error)

    # --- Commands on VEs ------------------------------------------------------------------------------

    def _file(self, name: str) -> tuple[VirtualEnvironment, str]:
        if self.random.random() < 0.15:
            self._kinds[name] = self.random.randrange(len(KINDS))
        vms, disk = self.random.choice(("x", "y", "xy", "xy")), self.random.choice(("", "", "", *DATA_DISKS))
        said = " ".join(filter(None, (name, f"[{vms}]", disk, *KINDS[self._kinds[name]]))).replace("\n", " ")
        return described(name, vms, self._kinds[name], disk), said

    def run(self) -> None:
        ve, said = self._file(self.random.choice([n for n in NAMES if n not in self.ves()] or NAMES))
        new = [] if ve.name in self.ves() else [vm.id for vm in ve.vms]
        self.type(f"run {said}", requests.Run(ve), new)

    def apply(self) -> None:
        ve, said = self._file(self.random.choice(NAMES))
        known, wanted = self.ves().get(ve.name), {vm.id for vm in ve.vms}
        going = [vm.id for vm in known.vms if vm.id not in wanted] if known else []

        async def work(agent: SimulatedAgent) -> list[Outcome]:
            proposal = await agent.call(requests.Plan(ve))
            return await agent.call(requests.Apply(ve, proposal.plan))

        new = sorted(wanted - {vm.id for vm in known.vms} if known else wanted)
        self.laws.allow(new)
        if self._keep_disks(f"apply {said}", work, known, going).ok:
            self.laws.done(new)

    def edit(self) -> None:
        ve = self._some_ve()
        vm = self.random.choice(ve.vms)
        choices = (
            Edits(memory_mib=vm.memory_mib + 32, cpu=2),
            Edits(disk_gib=vm.disk_gib + 1),
            Edits(notes=f"at {self.simulation.now_s}"),
            Edits(disks=(DiskEdit(self.random.choice(DATA_DISKS), 1),)),
            *(Edits(disks=(DiskEdit(disk.name, remove=True),)) for disk in vm.disks),
        )
        edits = self.random.choice(choices)
        self.type(f"set {vm.id} {msgspec.to_builtins(edits)}", requests.Edit(vm.id, edits))
        if (now := self.ves().get(ve.name)) and staying(now):
            said, has = (
                {it.id: (it.memory_mib, it.disk_gib, it.notes, volumes_of([it])) for it in vms}
                for vms in (parse_ve(current_text(now)).vms, staying(now))
            )
            if said != has:
                self.fail("the stored file", f"it says {said}, and the record {has}")

    def _keep_disks(
        self, line: str, work: requests.Request[Any] | Work, ve: VirtualEnvironment | None, vms: list[str]
    ) -> Answer:
        """Type a command that makes images of the disks of `vms`."""
        kept = self._settled([vm.id for vm in ve.vms if vm.id in vms and not vm.fresh] if ve else ())
        before, began = set(self.store.published), dict(self.laws.latest)
        answer = self.type(line, work, vms)
        for vm, writes in kept.items() if answer.ok else ():
            made = sorted(n for n in self.store.published - before if n.startswith(vm.replace(".", "-")))
            if self.laws.latest[vm] is began[vm] and made:
                if missing := self.laws.latest[vm].writes - self.store.get(made[-1]).data.writes:
                    self.fail(9, f"the image {made[-1]} lacks the writes {sorted(missing)}")
                self.counts["images checked"] += 1
            elif writes and not made and self.laws.troubled_s == -inf:
                self.fail(9, f"no image was made of {vm}")
        return answer

    def stop(self) -> None:
        target, vms = self._target(self._some_ve(lambda ve: ve.on))
        kind = self.random.choice(("stop", "stop", "stop --store", "kill", "kill"))
        request = requests.Kill(target) if kind == "kill" else requests.Stop(target, store="--store" in kind)
        answer = self.type(f"{kind} {target}", request)
        if "--store" in kind:
            self._check_stored(answer, vms)

    def export(self) -> None:
        """What `luc image export` does before it reads the image."""
        ve = self._some_ve(lambda ve: ve.off)
        vm = self.random.choice(ve.off or [vm.id for vm in ve.vms])
        self._check_stored(self.type(f"image export {vm}", requests.Store(vm)), [vm] if vm in ve.off else [])

    def _check_stored(self, answer: Answer, vms: Collection[str]) -> None:
        kept = {vm.id for ve in self.ves().values() for vm in ve.vms if vm.id in ve.off and not vm.fresh}
        for vm, writes in self._settled(sorted(kept & {*vms})).items() if answer.ok else ():
            volume, image = self.laws.lineages.get(vm, Lineage(vm, "")).current, self.store.find(vm)
            if volume and volume.state is VolumeState.STORED and not self.laws.records_lost:
                self.counts["stops checked"] += 1
                if missing := self.laws.owed(writes) - (image.data.writes if image else frozenset()):
                    self.fail(9, f"the image {vm} lacks the writes {sorted(missing)}")
            elif volume and volume.state is VolumeState.CLOSED:
                self.fail(9, f"the image {vm} lacks what is on {', '.join(volume.hosts)}")

    def start(self) -> None:
        ve = self._some_ve(lambda ve: ve.off)
        (target, vms), older = self._target(ve), self.random.random() < 0.25
        back = volumes_of(vm for vm in ve.vms if vm.id in vms) if older else ()
        self.type(f"start {target}{' --from-store' * older}", requests.Start(target, older), back)

    def remove(self) -> None:
        ve = self._some_ve()
        target, vms = self._target(ve)
        if self.random.random() < 0.3:
            self._keep_disks(f"rm {target} --keep-disks", requests.Delete(target, True), ve, vms)
        else:
            self._regret(self._undoable(f"rm {target}", requests.Delete(target), vms))

    def _undoable(self, line: str, request: requests.Request[Any], back: Collection[str]) -> Answer:
        before, had = self.records(UNDO.prefix, Undo), self._settled(back)
        data = {name: self.laws.latest[name] for name in had}
        answer = self.type(line, request, back)
        for key in (
            self.records(UNDO.prefix, Undo).keys() - before.keys() if answer.ok and answer.calm else ()
        ):
            self._undone[key] = {name: each.writes for name, each in data.items()}
        return answer

    def _regret(self, answer: Answer) -> None:
        if answer.ok and self._undone and self.records(UNDO.prefix, Undo) and self.random.random() < 0.25:
            self.undo()

    def undo(self) -> None:
        undos = self.records(UNDO.prefix, Undo)
        name = self.random.choice([*undos.values()]).ve.name
        mine = {key: undo for key, undo in undos.items() if undo.ve.name == name}
        now = self.ves().get(name)
        back = {
            *(n for undo in mine.values() for n in undo.volumes),
            *(vm.id for vm in (now.vms if now else ())),
        }
        lost = self.out or any(volume.removed for _, volume in self.aside())
        answer = self.type(f"undo {name}", requests.Undo(name), sorted(back))
        if (
            answer.ok
            and answer.calm
            and not lost
            and mine.keys() - self.records(UNDO.prefix, Undo).keys() == {max(mine)}
        ):
            had = self._undone.get(max(mine), {})
            self._expect({n: had[n] for n in mine[max(mine)].volumes if n in had}, "undo")

    def _expect(self, writes: dict[str, Writes], verb: str) -> None:
        """A command has made these volumes so."""
        running = {disk.volume: disk for _, disk in self.laws.in_use()}
        for name, wanted in writes.items():
            self.counts[f"{verb} checked"] += 1
            if name not in running:
                self.laws.promise(name, wanted)
            elif self.laws.began[name] != wanted and not running[name].fresh:
                began = sorted(self.laws.began[name])
                self.fail(9, f"after luc {verb}, {name} has the writes {began} instead of {sorted(wanted)}")

    def checkpoint(self) -> None:
        ve, memory = self._some_ve(lambda ve: ve.on), self.random.random() < 0.3
        # After an attach that got no answer, the record may list a disk that the VM lacks.
        names = volumes_of(
            life.spec if (life := next(reversed(self.fleet.lives(vm.id)), None)) else vm for vm in ve.vms
        )
        had, began, before = self._settled(names), dict(self.laws.latest), self.checkpoints()
        stored = {n for n in had if n in self.store.images and not self.store.is_open(n)}
        stored -= {n for n, each in self.laws.lineages.items() if each.current and each.current.hosts}
        answer = self.type(
            f"checkpoint {ve.name}{' --memory' * memory}", requests.Checkpoint(ve.name, "", memory)
        )
        made = [each for each in self.checkpoints() if each.ve.name == ve.name and each not in before]
        if not (answer.ok and made and self.ves().get(ve.name) == ve and not ve.ending):
            return
        writes = {name: self.laws.copies_of(it).popitem()[1].writes for name, it in made[-1].disks.items()}
        self.counts["seals"] += len(checkpoints.seals_of(made[-1].disks))
        fresh = {vm.id for vm in ve.vms if vm.fresh}
        for name in (name for name in had if self.laws.latest[name] is began[name] and name not in fresh):
            if (name in writes or name in stored) and (missing := had[name] - writes.get(name, frozenset())):
                self.fail(9, f"the checkpoint lacks the writes {sorted(missing)} to {name}")
        self._kept[ve.name, made[-1].time_s] = Kept(frozenset(vm.id for vm in ve.vms), writes)

    def clone(self) -> None:
        ve = self._some_ve()
        target, ids = self._target(ve)
        vms = [vm for vm in ve.vms if vm.id in ids]
        had, began = self._settled(volumes_of(vms)), dict(self.laws.latest)
        disks = [f"{d.name}-{end}"[:20] + OF_DISK for vm in vms for d in vm.disks for end in (CLONE, *"2345")]
        new = [f"{CLONE}.{name}" for name in sorted({CLONE, *(vm.partition(".")[2] for vm in ids)})]
        new += [name for name in disks if name.removesuffix(OF_DISK) not in self.disks()]
        answer = self.type(f"clone {target} {CLONE}", requests.Clone(target, CLONE), new)
        if not (answer.ok and self.ves().get(ve.name) == ve):
            return
        fresh = {vm.id for vm in vms if vm.fresh}
        for name, copy in zip(volumes_of(vms), volumes_of(self.ves()[CLONE].vms), strict=True):
            if name in had and name not in fresh and self.laws.latest[name] is began[name]:
                self.counts["clones checked"] += 1
                image = self.store.find(copy)
                if missing := self.laws.owed(had[name]) - (image.data.writes if image else frozenset()):
                    self.fail(9, f"the clone {copy} lacks the writes {sorted(missing)}")

    def forget(self) -> None:
        chosen = self.random.choice(self.checkpoints())
        self.type(f"forget {chosen.ve.name} {chosen.number}", requests.Forget(chosen.ve.name, chosen.number))

    def restore(self) -> None:
        chosen = self.random.choice(self.checkpoints())
        name, now = chosen.ve.name, self.ves().get(chosen.ve.name)
        back = sorted({*volumes_of(chosen.ve.vms), *(vm.id for vm in (now.vms if now else ()))})
        answer = self._undoable(
            f"restore {name} {chosen.number}", requests.Restore(name, chosen.number), back
        )
        kept = self._kept.get((name, chosen.time_s))
        if kept and "not whole" in answer.error and not self._deleted and chosen in self.checkpoints():
            self.fail(9, answer.error)
        if kept and answer.ok and answer.calm:
            if dropped := kept.vms - {vm.id for vm in self.ves()[name].vms}:
                self.fail(9, f"the restore has dropped {', '.join(sorted(dropped))}")
            self._expect({n: writes for n, writes in kept.writes.items() if n in chosen.disks}, "restore")
        self._regret(answer)

    def rename(self) -> None:
        """Names are few, so a new name often has trash, and an old name soon has a new VM."""
        ve = self._some_ve(lambda ve: len(ve.vms) == 1)
        target, _ = self._target(ve)
        name = {"a": "b", "b": "a", "x": "y", "y": "x"}.get(target[-1], "a")
        if self.random.random() < 2 * self._fault_share:
            self.at_write(self.random.randint(1, 16), lambda: self.fault() if self._fault_share else None)
        self.type(f"rename {target} {name}", requests.Rename(target, name, restart=True))

    def at_write(self, number: int, then: Callable[[], None]) -> None:
        """Call `then` after that many writes to the registry in a rename."""
        seen: list[str] = []

        def count(key: str) -> None:
            if len(seen) < number and (seen or RENAMES.owns(key)):
                seen.append(key)
                if len(seen) == number:
                    self.simulation.schedule(0.0, then)

        self.luc.registry.on_write.append(count)

    def _follow(self, names: NameChange) -> None:
        self.laws.rename(names.vm)
        self._undone.clear()
        for each in (each for each in self.checkpoints() if each.ve.name == names.old_ve):
            if kept := self._kept.pop((names.old_ve, each.time_s), None):
                writes = {names.vm(name): writes for name, writes in kept.writes.items()}
                self._kept[names.new_ve, each.time_s] = Kept(frozenset(map(names.vm, kept.vms)), writes)

    def suspend(self) -> None:
        name = self._some_ve(lambda ve: ve.on).name
        self.type(f"suspend {name}", requests.Suspend(name))

    def resume(self) -> None:
        name = self._some_ve(lambda ve: ve.state is VeState.SLEEPING).name
        self.type(f"resume {name}", requests.Resume(name))

    def migrate(self) -> None:
        running = self.fleet.running()
        vm = self.random.choice(sorted(running))
        host = self.random.choice([name for name in self.members if name not in running[vm]])
        self.type(f"migrate {vm} {host}", requests.Migrate(vm, host))

    # --- Commands on disks ----------------------------------------------------------------------------

    def create_disk(self) -> None:
        name = self.random.choice(DATA_DISKS)
        self.type(f"disk create {name}", requests.Disk("create", name, size_gib=1))

    def attach(self) -> None:
        name, vm = self._some_disk(lambda disk: not disk.vm), self.random.choice(self._some_ve().vms).id
        older = self.random.random() < 0.2
        request = requests.Disk("attach", name, vm, from_store=older)
        self.type(f"disk attach {name} {vm}{' --from-store' * older}", request, [name + OF_DISK] * older)

    def detach(self) -> None:
        name = self._some_disk(lambda disk: disk.vm)
        self.type(f"disk detach {name}", requests.Disk("detach", name))

    def snapshot(self) -> None:
        name = self._some_disk()
        had = self._settled([name + OF_DISK]).get(name + OF_DISK, frozenset())
        answer = self.type(f"disk snapshot {name}", requests.Disk("snapshot", name))
        if answer.ok and (number := int(answer.result.image.partition("@")[2])):
            writes = self.store.get(f"{name}{OF_DISK}@{number}").data.writes
            if not had <= writes and self.laws.troubled_s == -inf:
                self.fail(9, f"the snapshot lacks the writes {sorted(had - writes)}")
            self._snapshots.setdefault(name, {})[number] = writes

    def revert(self) -> None:
        name = self.random.choice(sorted(self._snapshots))
        (number, writes), volume = self.random.choice([*self._snapshots[name].items()]), name + OF_DISK
        if volume in self.laws.lineages and name in self.disks() and not self.disks()[name].vm:
            lineage = self.laws.lineages[volume]
            self.laws.give_up(self.laws.writes_of(lineage, filter(None, [lineage.current])) - writes)
        answer = self.type(
            f"disk revert {name} {number}", requests.Disk("revert", name, version=number), [volume]
        )
        if answer.ok and answer.calm:
            self._expect({volume: writes}, "disk revert")

    def remove_disk(self) -> None:
        name = self._some_disk(lambda disk: not disk.vm)
        self._snapshots.pop(name, None)
        self.type(f"disk rm {name}", requests.Disk("rm", name), [name + OF_DISK])

    def recover_disk(self) -> None:
        name, volume = self.random.choice(self.aside())
        disk = self.random.choice(("", "", "e", "f"))
        if not disk and name in self.fleet.running():
            self.type(f"stop {name}", requests.Stop(name))
        target, held = disk + OF_DISK if disk else name, [*self.fleet.disks.on.values()]
        whole = (
            volume in (each for _, each in self.aside())
            and not volume.removed
            and not any(d.source for each in held for d in each.values())
        )
        on_host = [each[volume.disk].data.writes for each in held if volume.disk in each and volume.hosts]
        line = f"disk recover {volume.id}{f' --as {disk}' if disk else ''}"
        self._snapshots.pop(target.removesuffix(OF_DISK), None)
        answer = self.type(line, requests.Recover(volume.id, disk or None), [target])
        if answer.ok and answer.calm and whole and len(on_host) == 1 and volume.state is VolumeState.ASIDE:
            self._expect({target: on_host[0]}, "disk recover")

    def delete_aside(self) -> None:
        self._deleted = True
        if self.random.random() < 0.4:
            self.purge()
        else:
            _, volume = self.random.choice(self.aside())
            self.laws.delete([volume.id])
            self.type(f"disk rm {volume.id}", requests.Discard(volume.id))

    def purge(self) -> None:
        self._purging = True
        self.laws.delete(volume.id for _, volume in self.aside())
        self.type("disk purge", requests.Discard(""))
        self._purging = False

    def fill(self) -> None:
        host = self.some_host()
        self.note(f"! the drive of {host} and the store are nearly full")
        self.fleet.disks.full.add(host)
        self.store.full = self.laws.crowded = True

    # --- Commands on hosts ----------------------------------------------------------------------------

    def leave(self) -> None:
        host, force = self.some_host(), self.random.random() < 0.2
        self.type(f"node drain {host}", requests.Drain(host, self.random.random() < 0.8))
        if (
            self.random.random() < 0.8
            and self.type(f"leave{' --force' * force}", requests.Depart(force), host=host).ok
        ):
            self.take_out(host)
            if not force:
                self.fleet.disks.wipe(self.fleet.host(host))
                self.laws.check()
        else:
            self.type(f"node undrain {host}", requests.Undrain(host))

    def remove_host(self) -> None:
        host = self.random.choice([name for name in self.members if not self.fleet.host(name).up])
        self.out.add(host)
        self.pass_time(self.random.choice((0.0, 12.0)))
        for _ in range(3):
            if self.type(f"node remove {host}", requests.Remove(host)).ok:
                break
        self.take_out(host)

    def join(self) -> None:
        host = self.random.choice(sorted(self.out))
        self.note(f"{host}$ luc cluster join")
        self.out.remove(host)
        self.luc.repair_host(host)
        self.counts["join done"] += 1

    def recover_registry(self) -> None:
        """The registry is away until all leases are over, and comes back without its last writes."""
        self._mend_all()
        self.pass_time(3.0)
        for host in self.members:  # the manual wants silent hosts off; this one was still stopping its agent
            if not self.simulation.nodes[host].up:
                self._start_agent(host)
                self.pass_time(3.0)
        values, mark = (
            dict(self._values),
            max(len(self._journal) - self.random.randint(1, 6), self._renamed_at),
        )
        for key, before in reversed(self._journal[mark:]):
            values = {k: v for k, v in (values | {key: before}).items() if v is not None}
        self.note(
            f"$ luc cluster recover, without writes to {', '.join(key for key, _ in self._journal[mark:])}"
        )
        self.counts["recover done"] += 1
        self.laws.records_lost = self._deleted = True
        for end, names in self._allowances:
            self.laws.allow(names if end > mark else ())
        registry = self.luc.registry
        self.trouble(
            "the registry is away", lambda: setattr(registry, "unavailable", True), lambda: None, 15.0
        )
        self.pass_time(15.0)
        registry.unavailable = False
        registry.recover(values)
        self.pass_time(10.0)

    # --- The end --------------------------------------------------------------------------------------

    def _mend_all(self) -> None:
        while self.troubles:
            self.mend(next(iter(self.troubles)))

    def end(self) -> None:
        """Heal all, start what is stopped, delete everything, and see that nothing is left."""
        self._fault_share = 0.0
        self.pass_time(5.0)
        self._mend_all()
        self.pass_time(8.0)
        for host in sorted(self.out):
            self.type(f"node remove {host}", requests.Remove(host))
        for name, ve in self.ves().items():
            self.type(
                f"start {name}",
                requests.Resume(name) if ve.state is VeState.SLEEPING else requests.Start(name),
            )
        self._await_second_copies()
        for pause_s in (1.0, 6.0, 15.0, 70.0, 70.0, 700.0, 700.0, 0.0):
            for name in self.ves():
                self.type(f"rm {name}", requests.Delete(name), [f"{name}.x", f"{name}.y"])
            for vm in sorted(self._vms()):  # luc cluster recover has lost its VE
                self.type(f"rm {vm}", requests.Delete(vm), [vm])
            for name, disk in self.disks().items():
                if disk.vm:
                    self.type(f"disk detach {name}", requests.Disk("detach", name))
                self.type(f"disk rm {name}", requests.Disk("rm", name), [name + OF_DISK])
            for each in self.checkpoints():
                self.type(f"forget {each.ve.name} {each.number}", requests.Forget(each.ve.name, each.number))
            # An interrupted command may have left a volume without a VM.
            for volume in [each.current for _, each in sorted(self.laws.lineages.items()) if each.current]:
                self.type(f"disk rm {volume.id}", requests.Discard(volume.id))
            self._clear_aside()
            self.pass_time(pause_s)
            if not (left := self._left()):
                return
        self.fail("the end", f"after everything was deleted, there is still: {'; '.join(left)}")

    def _clear_aside(self) -> None:
        self.purge()

    def _await_second_copies(self) -> None:
        """Without faults, each checkpoint that the cluster still has must come to survive a host's loss."""
        for _ in range(100):
            single = (it for it in self.laws.sealed_disks() if not self.laws.survives_a_loss(it))
            if not (left := [it for it in single if self.laws.copies_of(it).keys() - self.out]):
                return
            self.pass_time(30.0)
        self.fail(9, f"{', '.join(left)} got no second copy")

    def _vms(self) -> list[str]:
        return [vm for host in self.members for vm in self.fleet.host(host).domains]

    def _left(self) -> list[str]:
        store, hosts = self.store, map(self.fleet.host, self.members)
        left = [f"the VM {vm}" for vm in self._vms()]
        left += [f"{d.volume} on {h.name}" for h in hosts for d in self.fleet.disks.on.get(h, {}).values()]
        records = self.luc.registry.records.items()
        left += [
            f"{k} = {r.value.decode()}"
            for k, r in records
            if k.startswith((VOLUMES.prefix, "undo", RENAMES.prefix, VES.prefix, DISKS.prefix))
        ]
        if not self.laws.records_lost:  # else nothing names some images
            left += [f"the image {name}" for name in store.images if name not in store.published]
            left += [f"the memory {name}" for name in store.memories]
            left += [f"the writer of {name}" for name in store.writers]
            left += [f"the replica of {name}" for name in store.replicas]
        return left


class AgingHistory(History):
    """What is set aside expires among the commands and faults. `lived` makes the hours so short."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, volumes=Random(f"{seed}/limits").choice(LIMITS))
        self.note(f"an hour lasts {HOUR_S:g} s for {self.luc.volumes}")
        self._tender = self.members[0]
        self._tend_on()

    def _hear(self, event: Event) -> None:
        super()._hear(event)
        if event.kind == "volume.deleted" and "is deleted after" in event.text:
            self.counts["expired"] += 1

    def _tend_on(self) -> None:
        """Reconcilers ask too seldom for such hours. As when they are split, several hosts count at once."""
        up = [name for name in self.members if self.simulation.nodes[name].up]
        if up and self._expiring():
            other = self.random.choice(up)
            self._tender = self._tender if self._tender in up else other
            self._tend(self._tender)
            if self.random.random() < 0.3:
                self.simulation.schedule(self.random.choice((0.0, HOUR_S / 2)), partial(self._tend, other))
        self.simulation.schedule(1.1 * HOUR_S, self._tend_on)

    def _tend(self, host: str) -> None:
        if self.simulation.nodes[host].up:
            self.simulation.transmit(host, ENVIRONMENTS, ENVIRONMENTS, TendVolumes())

    def _expiring(self) -> list[str]:
        ids = [v.id for _, v in self.aside() if v.state is VolumeState.ASIDE and v.why is not Why.ORPHAN]
        return [*ids, *(key for key in self.luc.registry.records if key.startswith(UNDO.prefix))]

    def _choices(self) -> dict[Callable[[], None], float]:
        return super()._choices() | {self.wait: 8 * bool(self._expiring())}

    def wait(self) -> None:
        """Until about when a `luc trash restore ve` comes too late."""
        self.pass_time(self.random.uniform(0.8, 1.4) * self.luc.volumes.undo_s)

    def _clear_aside(self) -> None:
        """Time alone deletes all, except what no record named."""
        due = self._expiring()
        for _ in range(2 * 24 * self.luc.volumes.set_aside_days):
            if due := [each for each in self._expiring() if each in due]:
                self.pass_time(HOUR_S)
        if due and not self.checkpoints():
            self.fail("the end", f"{', '.join(due)} did not expire")
        self.purge()


def lived(seed: int, rename_weight: int = 0) -> History:
    ages = seed % 3 == 1
    hour_s = HOUR_S if ages else settings.HOUR_S
    with patch.object(settings, "HOUR_S", hour_s), patch.object(expiry, "STEP_S", hour_s):
        history = AgingHistory(seed) if ages else History(seed)
        history.rename_weight = rename_weight
        history.live()
        history.end()
    return history
