"""The simulator as the backend of a history. The same seed gives the same history."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from lucos.api import requests
from lucos.backups.control import service
from lucos.common.errors import LucError
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.undo_log import UNDO
from lucos.environments.workflows.disks import expiry
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Resources
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.volumes import settings
from lucos.volumes.lineage import Why
from lucos.volumes.messages import TendVolumes
from lucos.volumes.settings import VolumeSettings
from support.history.agents import Agents
from support.history.backups import BackupService
from support.history.data_checks import DataChecks
from support.history.draws import TARGET, Answer, Command, Operation
from support.history.exclusions import NOT_SIMULATED
from support.history.model import State
from support.history.observation import Observer
from support.history.runner import ANY_STEPS, History
from support.history.scale import Scale, draw_scale
from support.history.scripted import PATIENCE_S, Script
from support.images.simulated_backups import at_once

FAULT_SHARES = {"cut": 0.01, "replica": 0.04, "rollback": 0.01, "full": 0.005}
"""The shares of steps with these faults of `_inject`, besides the random faults of hosts."""
HOUR_S = 1.0
"""How long an hour lasts for the trash, in an `AgingBackend`."""
# Mostly less than the default, whose 336 hours cost as much as several histories.
LIMITS = (*[VolumeSettings(1, 4)] * 10, *[VolumeSettings(2, 24)] * 9, VolumeSettings())


class SimulatedBackend(Script):
    """Two to four hosts. Odd seeds inject faults."""

    unsupported = NOT_SIMULATED

    def __init__(self, seed: int, folder: Path, scale: Scale, volumes: VolumeSettings | None = None) -> None:
        random, mibps = Random(f"{seed}/cluster"), scale.link_mibps
        self.scale, self.write_s = scale, max(4.0, scale.transfer_s / 4)
        rates = dict.fromkeys(("link_mibps", "store_mibps", "upload_mibps", "disk_copy_mibps"), mibps)
        fleet = FleetSettings(disks_stay=random.random() < 0.8, save_mibps=max(mibps, 500.0), **rates)
        capacity = Resources(150.0, 8 * scale.memory_mib + 1024)
        super().__init__(seed, random.choice((2, 3, 3, 3, 4)), capacity, fleet, volumes)
        self.note(f"{len(self.members)} hosts, {scale}")
        self._fault_share = random.choice((0.15, 0.3, 0.5)) if seed % 2 else 0.0
        self._interrupted = self._discarded = False
        self._events: list[Event] = []
        self._observer = Observer(self.luc, self.fail)
        self._target: Path | None = folder / TARGET
        self.backups = BackupService(self.invariants, mibps)
        self._checks = DataChecks(self, self.backups)
        self._agents = Agents(self.luc, folder, self._hear)
        self.close = self._agents.close

    @property
    def healthy(self) -> bool:
        return self.invariants.troubled_s == -inf and not (self._interrupted or self.invariants.crowded)

    def _hear(self, event: Event) -> None:
        super()._hear(event)
        self._events.append(event)
        if event.kind == EventKind.BACKUP_MADE:
            self.counts["backups"] += 1

    def pass_time(self, duration_s: float) -> None:
        self._agents.run(asyncio.sleep(duration_s))
        self.check()

    # --- Guests and faults ----------------------------------------------------------------------------

    def between_steps(self) -> bool:
        self.pass_time(self.random.choice((0.0, 0.0, 0.0, 0.5, 6.0, 12.0)))
        self.write(0.8)
        for _, disk in list(self.invariants.in_use()):
            if (
                disk.data.written < self.scale.data_mib
                and self.random.random() < 0.5
                and self.invariants.write(disk)
            ):
                self.note(f"        {disk.host.name}: {disk.volume} is filled")
                disk.data.written = self.scale.data_mib
        if self._fault_share:
            self._inject()
        return self.simulation.now_s < 600.0 + self.scale.transfer_s

    def _inject(self) -> None:
        chance = self.random.random
        self.fleet.disks.late_share = 0.0 if self.healthy else 0.3
        if chance() < self._fault_share / 2:
            self.fault()
            self.pass_time(self.random.choice((0.0, 3.0, 15.0)))
        if chance() < FAULT_SHARES["cut"]:  # long enough for several commands
            self.fault(kind="cut", lasts_s=120.0)
            self.pass_time(15.0)
        if chance() < FAULT_SHARES["replica"] and any(disk.replica for _, disk in self.invariants.in_use()):
            self.lose_replica_then_host()
        if chance() < 0.08 and self.out:
            self.join()
        if chance() < FAULT_SHARES["full"]:
            self._fill_drive()
        if chance() < FAULT_SHARES["rollback"]:
            self.recover_registry()

    def _fill_drive(self) -> None:
        host = self.some_host()
        self.note(f"! the drive of {host} and the store are nearly full")
        self.fleet.disks.full.add(host)
        self.store.full = self.invariants.crowded = True

    def _disturb(self, host: str, request: requests.Request[Any]) -> float:
        """Perhaps schedule a fault during a command. Returns the time after which its user presses Ctrl-C."""
        if isinstance(request, requests.Rename) and self.random.random() < 2 * self._fault_share:
            self.at_write(self.random.randint(1, 16), self._late_fault)
        if self.random.random() < self._fault_share:
            delay_s = self.random.random() * self.random.choice((0.02, 0.1, 1.5, self.scale.transfer_s))
            if (which := self.random.choice(((), (), (host, "agent"), None))) is None:
                self._interrupted = True
                return delay_s + 0.05
            self.simulation.schedule(delay_s, partial(self._late_fault, *which))
        return (PATIENCE_S + 3 * self.scale.transfer_s) * (10 if self.healthy else 1)

    def _late_fault(self, *which: str) -> None:
        if self._fault_share:
            self.fault(*which)

    # --- Commands -------------------------------------------------------------------------------------

    def ask(self, request: requests.Request[Any]) -> Any:
        self.pass_time(0.0)
        return self._agents.run(self._agents[self._client_host() or "h1"].call(request))

    def type(
        self, _line: str, request: requests.Request[Any], back: Collection[str] = (), host: str = ""
    ) -> Answer:
        return self.perform([Command(request, back=back, host=host)], 0.0)[0]

    def perform(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        for command in commands:
            self._prepare(command)
        checks = [*map(self._checks.begin, commands)]
        for command in commands:
            self.invariants.allow(command.back)
        answers = self._agents.run(self._overlap(commands, delay_s))
        for command, answer in zip(commands, answers, strict=True):
            self._ended(command.request, answer, command.back)
            self._follow_up(command, answer)
        if len(commands) == 1 and checks[0] and answers[0].ok:
            with suppress(StopIteration):
                checks[0].send(answers[0].result)
        return answers

    async def _overlap(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        tasks, ids = [], ["none"]
        for command in commands:
            if tasks:
                await asyncio.wait(tasks, timeout=delay_s)
            tasks.append(asyncio.create_task(self._submit(command, ids)))
        return await asyncio.gather(*tasks)

    async def _submit(self, command: Command, ids: list[str]) -> Answer:
        if not (host := self._client_host(command.host)):
            return Answer(error="no agent runs")
        request = command.request
        if isinstance(request, requests.CancelOperation):
            request = requests.CancelOperation(ids[-1])
        work = self._agents[host].submit(request, ids.append)
        return await self._answer(f"{host}$ {command}", work, self._disturb(host, request))

    def _prepare(self, command: Command) -> None:
        """Tell the invariants what the owner gives up. A target costs CPU time, so it is added on demand."""
        if self._target and any(word in str(command) for word in ("backup", "schedule", "prune")):
            with suppress(LucError):
                self.ask(requests.AddTarget(TARGET, str(self._target)))
                self._target = None
        match command.request:
            case requests.Discard(id=volume_id):
                self._discarded, self._purging = True, self._purging or not volume_id
                self.invariants.delete([volume_id] if volume_id else [it.id for _, it in self.trash()])
            case requests.RevertDisk(disk=name) if lineage := self.invariants.lineages.get(name + OF_DISK):
                self.invariants.give_up(self.invariants.writes_of(lineage, filter(None, [lineage.current])))
            case requests.Remove(node=host) if host not in self.out:
                self.out.add(host)
                self.pass_time(self.random.choice((0.0, 12.0)))

    def _follow_up(self, command: Command, answer: Answer) -> None:
        if "internal error" in answer.error:
            self.fail("a handler", answer.error)
        match command.request:
            case requests.Discard():
                self._purging = False
            case requests.Restore() if "not whole" in answer.error:
                if not (self._discarded or self.invariants.records_lost):
                    self.fail(9, answer.error)
            case requests.Remove(node=host):
                self.take_out(host)
            case requests.Depart(force=force) if answer.ok:
                self.take_out(command.host)
                if not force:
                    self.fleet.disks.wipe(self.fleet.host(command.host))
                    self.invariants.check()

    def end(self) -> None:
        self._fault_share = 0.0
        super().end()

    def _await_second_copies(self) -> None:
        """A drained host takes no copy, so two hosts must be open."""
        drained = [
            row.name for row in self.ask(requests.Nodes()) if row.draining and row.name in self.members
        ]
        for host in drained if len(self.members) - len(drained) < 2 else ():
            self.type(f"undrain {host}", requests.Undrain(host))
            self._agents[host].mark_leaving(False)  # as `stay_if_undrained` does on a real host
        super()._await_second_copies()

    # --- The state ------------------------------------------------------------------------------------

    def observe(self) -> tuple[State, list[Event]]:
        events, self._events = self._events, []
        return self._observer.state(self.luc.cells[0], self.members, healthy=self.healthy), events


class AgingBackend(SimulatedBackend):
    """The trash expires among the commands and faults. `simulate` makes the hours so short."""

    def __init__(self, seed: int, folder: Path, scale: Scale) -> None:
        super().__init__(seed, folder, scale, Random(f"{seed}/limits").choice(LIMITS))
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
        ids = [v.id for _, v in self.trash() if v.state is VolumeState.ASIDE and v.why is not Why.ORPHAN]
        return [*ids, *(key for key in self.luc.registry.records if key.startswith(UNDO.prefix))]

    def between_steps(self) -> bool:
        if self._expiring() and self.random.random() < 0.2:  # until about when an undo comes too late
            self.pass_time(self.random.uniform(0.8, 1.4) * self.luc.volumes.undo_s)
        return super().between_steps()

    def _clear_aside(self) -> None:
        """Time alone deletes all, except what no record named."""
        due = self._expiring()
        for _ in range(2 * 24 * self.luc.volumes.set_aside_days):
            if due := [each for each in self._expiring() if each in due]:
                self.pass_time(HOUR_S)
        if due and not self.checkpoints():
            self.fail("the end", f"{', '.join(due)} did not expire")
        self.purge()


def simulate(
    seed: int, steps: Sequence[Collection[Operation]] = ANY_STEPS, scale: Scale | None = None
) -> SimulatedBackend:
    """Run the history of a seed. Raises `InvariantViolated`."""
    scale = scale or draw_scale(seed)
    ages = seed % 3 == 1 and scale.transfer_s < 10.0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(dir="/dev/shm")))
        for module, name in ((settings, "HOUR_S"), (expiry, "STEP_S")) if ages else ():
            stack.enter_context(patch.object(module, name, HOUR_S))
        backend = (AgingBackend if ages else SimulatedBackend)(seed, folder, scale)
        stack.enter_context(patch.multiple(service, in_thread=at_once, ask_service=backend.backups.ask))
        stack.callback(backend.close)
        backend.pass_time(2.0)
        History(seed, backend).run(steps)
        backend.counts["histories without a fault" if backend.healthy else "histories with faults"] += 1
        backend.end()
    return backend
