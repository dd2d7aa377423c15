"""Commands on simulated hosts, one at a time, under the invariants of volumes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import cache, partial
from typing import Any

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.control.journal import OPERATION_RECORDS
from lucos.environments.records import checkpoints
from lucos.environments.records.ves import VES
from lucos.environments.rename.intent import RENAMES, Phase
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources, VeCheckpoint, VeState, VirtualEnvironment
from lucos.model.lifecycle import VolumeState
from lucos.model.ve.rename import NameChange
from lucos.model.vm.data_disk import OF_DISK
from lucos.simulator.agent import SimulatedAgent
from lucos.volumes.lineage import Volume
from lucos.volumes.lost_records import recovered_value
from lucos.volumes.records import DISKS, VOLUMES, DiskRecord
from lucos.volumes.settings import VolumeSettings
from support.history.draws import KINDS, Answer
from support.history.hosts import Hosts

PATIENCE_S = 60.0
"""After so long a user presses Ctrl-C."""
CAPACITY = Resources(800.0, 4096.0)
SLOW_DISKS = FleetSettings(disks_stay=True, upload_mibps=2.0, disk_copy_mibps=1.0)

Work = Callable[[SimulatedAgent], Awaitable[Any]]


@cache
def described(name: str, vms: str, kind: int, disk: str) -> VirtualEnvironment:
    of_ve, reliability = KINDS[kind]
    text = f'[ve]\nname = "{name}"\nimage = "mini"\n{of_ve}\n[reliability]\n{reliability}\n'
    text += "".join(f'[[vm]]\nname = "{vm}"\nmemory_mib = 96\n' for vm in vms)
    return parse_ve(text + (f'[[disk]]\nname = "{disk}"\nvm = "{vms[0]}"\nsize_gib = 1\n' if disk else ""))


class Script(Hosts):
    """`type` runs a command, and `end` deletes everything. Both raise `InvariantViolated`."""

    def __init__(
        self,
        seed: int = 0,
        count: int = 4,
        capacity: Resources = CAPACITY,
        fleet: FleetSettings = SLOW_DISKS,
        volumes: VolumeSettings | None = None,
    ) -> None:
        super().__init__(seed, count, capacity, fleet, volumes)
        self.on_rename: list[Callable[[NameChange], None]] = [lambda names: self.invariants.rename(names.vm)]
        self._purging = False
        self._values: dict[str, bytes] = {}
        self._journal: list[tuple[str, bytes | None]] = []  # each write of the registry, with what was before
        self._allowances: list[tuple[int, Collection[str]]] = []
        self._renames: set[int] = set()
        self._renamed_at = 0  # in the journal
        self.luc.registry.on_write.append(self._written)

    def _written(self, key: str) -> None:
        if OPERATION_RECORDS.owns(key):
            return
        self._journal.append((key, self._values.pop(key, None)))
        if record := self.luc.registry.records.get(key):
            self._values[key] = record.value
        if RENAMES.owns(key):
            self._renamed_at = len(self._journal) + 3  # the rest of its transaction
            intent = record and RENAMES.value(record)
            if intent and intent.phase is Phase.MOVING and intent.id not in self._renames:
                self._renames.add(intent.id)
                for hook in self.on_rename:
                    hook(intent.names)
        if self._purging and key.startswith(VOLUMES.prefix):
            self.invariants.delete(volume.id for _, volume in self.trash())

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

    def trash(self) -> list[tuple[str, Volume]]:
        lineages = sorted(self.invariants.lineages.items())
        return [(n, v) for n, each in lineages for v in each.trash if v.state is not VolumeState.DELETED]

    # --- Commands -------------------------------------------------------------------------------------

    def _client_host(self, host: str = "") -> str:
        """A host at which one can type, mostly one that reaches the registry; "" if there is none."""
        up = [name for name in self.members if self.simulation.nodes[name].up and host in ("", name)]
        reached = [name for name in up if name not in self.luc.registry.cut_off]
        return self.random.choice(reached * 5 + up) if up else ""

    def type(
        self, line: str, request: requests.Request[Any] | Work, back: Collection[str] = (), host: str = ""
    ) -> Answer:
        """Type a command on some host. It lets the volumes in `back` go back in time."""
        if not (host := self._client_host(host)):
            return Answer(error="no agent runs")
        self.invariants.allow(back)
        agent = SimulatedAgent(self.luc, host)
        work = agent.call(request) if isinstance(request, requests.Request) else request(agent)
        answer = agent.run(self._answer(f"{host}$ {line}", work, PATIENCE_S))
        self._ended(request, answer, back)
        return answer

    async def _answer(self, line: str, work: Awaitable[Any], patience_s: float) -> Answer:
        self.note(line)
        self.simulation.schedule(self.random.random(), partial(self.write, 0.5))
        try:
            async with asyncio.timeout(patience_s):
                answer = Answer.of(await work)
        except LucError as refusal:
            answer = Answer(error=refusal.in_full)
        except TimeoutError:
            answer = Answer(error="Ctrl-C")
        self.note(f"    {line.split()[1]}: {answer.error or 'done'}")
        return answer

    def _ended(self, request: object, answer: Answer, back: Collection[str]) -> None:
        self.check()
        if not (answer.ok and isinstance(request, requests.Run)):  # a rollback may repeat any other command
            self._allowances.append((len(self._journal), back))
        if answer.ok:
            self.invariants.done(back)

    def at_write(self, number: int, then: Callable[[], None], first: str = RENAMES.prefix) -> None:
        """Call `then` after that many writes to the registry, from one whose key has the prefix `first`."""
        seen: list[str] = []

        def count(key: str) -> None:
            if len(seen) < number and (seen or key.startswith(first)):
                seen.append(key)
                if len(seen) == number:
                    self.simulation.schedule(0.0, then)

        self.luc.registry.on_write.append(count)

    def purge(self) -> None:
        self._purging = True
        self.invariants.delete(volume.id for _, volume in self.trash())
        self.type("disk purge", requests.Discard(""))
        self._purging = False

    def join(self) -> None:
        host = self.random.choice(sorted(self.out))
        self.note(f"{host}$ luc cluster join")
        self.out.remove(host)
        self.luc.repair_host(host)
        self.counts["join done"] += 1

    @property
    def registry_writes(self) -> int:
        return len(self._journal)

    def recover_registry(self, kept_writes: int | None = None) -> None:
        """The registry is away until all leases are over, and comes back without its last writes."""
        self._mend_all()
        self.pass_time(3.0)
        for host in self.members:  # the manual wants silent hosts off; this one was still stopping its agent
            if not self.simulation.nodes[host].up:
                self._start_agent(host)
                self.pass_time(3.0)
        values, mark = dict(self._values), len(self._journal) - self.random.randint(1, 6)
        mark = max(mark if kept_writes is None else kept_writes, self._renamed_at)
        for key, before in reversed(self._journal[mark:]):
            values = {k: v for k, v in (values | {key: before}).items() if v is not None}
        self.note(
            f"$ luc cluster recover, without writes to {', '.join(key for key, _ in self._journal[mark:])}"
        )
        self.counts["fault registry"] += 1
        self.invariants.records_lost = True
        for end, names in self._allowances:
            self.invariants.allow(names if end > mark else ())
        registry = self.luc.registry
        self.trouble(
            "the registry is away", lambda: setattr(registry, "unavailable", True), lambda: None, 15.0
        )
        self.pass_time(15.0)
        registry.unavailable = False
        registry.recover({key: recovered_value(key, value) for key, value in values.items()})
        self.pass_time(10.0)

    # --- The end --------------------------------------------------------------------------------------

    def _mend_all(self) -> None:
        while self.troubles:
            self.mend(next(iter(self.troubles)))

    def end(self) -> None:
        """Heal all, start what is stopped, delete everything, and see that nothing is left."""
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
            for volume in [
                each.current for _, each in sorted(self.invariants.lineages.items()) if each.current
            ]:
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
            single = (it for it in self.invariants.sealed_disks() if not self.invariants.survives_a_loss(it))
            if not (left := [it for it in single if self.invariants.copies_of(it).keys() - self.out]):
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
        if not self.invariants.records_lost:  # else nothing names some images
            left += [f"the image {name}" for name in store.images if name not in store.published]
            left += [f"the memory {name}" for name in store.memories]
            left += [f"the writer of {name}" for name in store.writers]
            left += [f"the replica of {name}" for name in store.replicas]
        return left
