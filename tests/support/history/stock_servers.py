"""Stock servers as the backend of a history. Slow links stand in for large disks."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn

from lucos.actors.ports import Record
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import LucError, UnknownObject
from lucos.environments.name_lookup import ve_of
from lucos.environments.records import ves
from lucos.environments.vefile.reader import parse_ve
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.model import Event
from lucos.model.vm.data_disk import OF_DISK
from lucos.simulator.invariants.cluster import InvariantViolated
from support.history.draws import COPY, LAN, TAG, TARGET, VES, Answer, Command
from support.history.exclusions import NOT_ON_SERVERS
from support.history.model import NOTE, PAUSED, RUNNING, STOPPED, SUSPENDED, Checkpoint, Disk, State, Vm
from support.history.observation import values_of
from support.history.runner import History
from support.history.scale import MEMORY_MIN_MIB, Scale
from support.history.server_records import read_records

if TYPE_CHECKING:
    from servers import Servers

VMS = sorted({f"{ve}.{vm}" for ve in (*VES, COPY) for vm in "xy"})
SCALE = Scale(10, MEMORY_MIN_MIB, 1, 24, ("blocks",), cpus=1)
"""QEMU 10.0 has aborted in `msix_table_mmio_write` while it booted a guest with two emulated CPUs."""
OUTAGE_S, OUTAGE_SHARE = 30.0, 0.3
HANG_S = 1800.0

# A disk's mark is one sector: a serial number, and the digest of the random data that follows it.
_DEVICE = "/dev/$(busybox grep -lx {} /sys/block/vd*/serial | busybox cut -d/ -f4)"
_READ_MARK = "dd if={} skip=200000 count=1 iflag=direct 2>/dev/null"
_WRITE_MARK = "echo {1} | dd of={0} seek=200000 conv=sync,fsync 2>/dev/null"
_FILL = "dd if=/dev/urandom of={} bs=1M seek=128 count={} conv=fsync 2>/dev/null"
_DIGEST = "dd if={} bs=1M skip=128 count={} iflag=direct 2>/dev/null | busybox md5sum"


class ServersBackend:
    """Odd seeds interrupt the transfers of a host during some commands. No command may fail for that."""

    scale, unsupported, healthy = SCALE, NOT_ON_SERVERS, True

    def __init__(self, seed: int, servers: Servers, counts: Counter[str]) -> None:
        self.counts, self._servers, self._seed = counts, servers, seed
        self._random, self._hosts = Random(f"{seed}/servers"), [*servers.machines]
        self._began_s = time.time()
        self._heard: set[str] = set()
        self._state = State()
        self._marks: dict[str, str] = {}  # by volume, the last that was flushed
        self._saved: dict[str, dict[str, str]] = {}  # the marks of checkpoints and backups, by note or id
        self._serials: dict[str, str] = {}  # by volume; a copy keeps the serial number of its original
        self._fresh: set[str] = set()  # VEs whose boot disks may be ephemeral

    def note(self, text: str) -> None:
        print(f"  {time.time() - self._began_s:5.0f} s  {text}", flush=True)

    def fail(self, law: int | str, text: str) -> NoReturn:
        raise InvariantViolated(f"seed {self._seed}: {law} broken: {text}")

    def ask(self, request: requests.Request[Any]) -> Any:
        return self._servers.client(self._hosts[0]).call(request)

    # --- Commands -------------------------------------------------------------------------------------

    def perform(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        clients = [self._client(command) for command in commands]
        calls: list[Future[Answer]] = []
        with ThreadPoolExecutor() as threads:
            try:
                for command, client in zip(commands, clients, strict=True):
                    wait(calls, delay_s)
                    calls.append(threads.submit(self._call, client, command, clients[0].operation_id))
                self._interrupt(calls)
                answers = [call.result(HANG_S) for call in calls]
            finally:
                for client in clients:
                    client.hang_up()
        for command, answer in zip(commands, answers, strict=True):
            if answer.ok:
                self._follow(command, answer.result, alone=len(commands) == 1)
        return answers

    def _client(self, _: Command) -> Client:
        return self._servers.client(self._random.choice(self._hosts))

    def _call(self, client: Client, command: Command, running_id: str) -> Answer:
        request = command.request
        if isinstance(request, requests.CancelOperation):
            request = requests.CancelOperation(running_id or "none")
        self.note(str(command))
        try:
            answer = Answer.of(client.call(request, answer_timeout_s=None))
        except LucError as refusal:
            answer = Answer(error=refusal.in_full)
        self.note(f"    {request.op}: {answer.error or 'done'}")
        return answer

    def _interrupt(self, calls: list[Future[Answer]]) -> None:
        host, chosen = self._random.choice(self._hosts), self._random.random() < OUTAGE_SHARE
        if self._seed % 2 and chosen and wait(calls, 5.0).not_done:
            self.note(f"! outage of the transfers to {host}")
            self.counts["fault outage"] += 1
            with self._servers.machines[host].outage():
                time.sleep(OUTAGE_S)

    def _follow(self, command: Command, result: Any, *, alone: bool) -> None:
        """Work out the marks that the volumes must have after a command."""
        marks = self._marks = {name: it for name, it in self._marks.items() if name not in command.back}
        match command.request:
            case requests.Run(file=file) | requests.Apply(file=file) if '"fresh"' in file.text:
                self._fresh |= {parse_ve(file.text).name, COPY}
            case requests.Rename(target=old, name=new):
                self._fresh |= {ve_of(new)} if ve_of(old) in self._fresh else set()
                for vm in self._state.members(old):
                    if (mark := marks.pop(vm, "")) and alone:
                        marks[new + vm.removeprefix(old)] = mark
                self._saved.clear()
            case requests.Checkpoint(target=ve, note=note) if alone:
                self._saved[note] = {it: marks[it] for it in self._state.volumes(ve) if it in marks}
            case requests.Restore(ve=ve, checkpoint=number) if alone:
                note = next(note for note, it in self._state.checkpoints.items() if it[:2] == (ve, number))
                marks |= self._saved.get(note, {})
            case requests.RunBackup(ve=ve) if alone:
                vms = (vm for vm in self._state.members(ve) if vm in marks)
                self._saved[result[0].image] = {COPY + vm.removeprefix(ve): marks[vm] for vm in vms}
            case requests.RestoreBackup(backup=backup) if alone:
                marks |= self._saved.get(backup, {})

    # --- Guests ---------------------------------------------------------------------------------------

    def _in_guest(self, vm: str, line: str) -> str:
        (ran,) = self.ask(requests.Exec(vm, line, HANG_S))
        if ran.error or ran.code:
            raise RuntimeError(f"{line}: {ran}")
        return ran.out.strip("\0 \n")

    def _check_ledger(self) -> None:
        for text in self._servers.observer.ledger.damaged:
            self.fail("invariant 9", text)

    def _marked_disks(self) -> Iterator[tuple[str, str, str, str]]:
        """Check each disk of the running VMs. Yields its VM, volume, device and digest."""
        self._check_ledger()
        for vm in (name for name, it in self._state.vms.items() if it.state == RUNNING):
            for volume in self._state.volumes(vm)[ve_of(vm) in self._fresh :]:
                serial = self._serials.get(volume, volume.removesuffix(OF_DISK))
                device = "/dev/vda" if volume == vm else _DEVICE.format(serial)
                wait_until(partial(self._has_device, vm, device), PATIENCE_S, f"{volume} in {vm}", poll_s=2.0)
                mark = self._in_guest(vm, _READ_MARK.format(device))
                self.counts["marks checked"] += volume in self._marks
                if mark != self._marks.get(volume, mark):
                    self.fail(
                        "invariant 9", f"{volume} has the mark {mark!r} instead of {self._marks[volume]!r}"
                    )
                yield vm, volume, device, mark.partition(" ")[2]

    def _has_device(self, vm: str, device: str) -> bool:
        try:
            self._in_guest(vm, f"test -b {device}")
        except RuntimeError:
            return False
        return True

    def between_steps(self) -> bool:
        for vm, volume, device, known in self._marked_disks():
            fill = "; ".join(line.format(device, self.scale.data_mib) for line in (_FILL, _DIGEST))
            digest = known or self._in_guest(vm, fill)
            self.counts["marks flushed"] += 1
            self._marks[volume] = f"{self.counts['marks flushed']} {digest.split()[0]}"
            self._in_guest(vm, _WRITE_MARK.format(device, self._marks[volume]))
        return True

    def end(self) -> None:
        """Start all VMs on fast links, and read their data back."""
        self._lift_limits()
        for ve in self._state.ves:
            for target in [ve] if self._state.members(ve, SUSPENDED) else self._state.members(ve, PAUSED):
                self.ask(requests.Resume(target))
            for vm in self._state.members(ve, STOPPED):
                self.ask(requests.Start(vm))
        self.observe()
        for vm, volume, device, digest in self._marked_disks():
            if not self._in_guest(vm, _DIGEST.format(device, self.scale.data_mib)).startswith(digest):
                self.fail("invariant 9", f"the data of {volume} has changed")

    def _lift_limits(self) -> None:
        for host, machine in self._servers.machines.items():
            machine.throttle(None)
            self.ask(requests.Undrain(host))

    def clear(self) -> None:
        """Delete what an earlier history has left."""
        self._lift_limits()
        state = self.observe()[0]
        for request in (*map(requests.Delete, state.ves), *map(requests.DeleteDisk, state.disks)):
            self.ask(request)
        delete_remains(self.ask)

    # --- The state ------------------------------------------------------------------------------------

    def observe(self) -> tuple[State, list[Event]]:
        state = self._state = State(hosts=self._hosts)
        rows = {row.id: row for row in self.ask(requests.Ps(stopped=True))}
        for ve in self.ask(requests.Ves()):
            settings, state.tags[ve.name] = self.ask(requests.GetSettings(ve.name)), ve.tags
            state.networked |= {ve.name} if settings.has_network else set()
            for it in settings.vms:
                row, ports = rows[it.vm], frozenset(port.port for port in it.ports)
                place = (STOPPED, "") if row.state == "stopped" else (row.state, row.node)
                state.vms[it.vm] = Vm(
                    *place, it.cpu, it.memory_mib, it.disk_gib, it.notes, len(it.nics), ports
                )
        state.disks = {it.name: Disk(it.size_gib, it.vm, it.tags) for it in self.ask(requests.Disks())}
        for it in (it for it in self.ask(requests.Checkpoints()) if it.note.startswith(NOTE)):
            state.checkpoints[it.note] = Checkpoint(it.ve, it.number, (*it.images,))
        state.drained = {it.name: it.draining for it in self.ask(requests.Nodes())}
        for it in self.ask(requests.Disks(set_aside=True)):
            state.trash[it.id] = it.name + (OF_DISK if it.kind == "data" else "")
        state.undoable = {it.ve: {*it.vms, *state.trash.values()} for it in self.ask(requests.Deletions())}
        self._note_serials(read_records(self._servers.machines[self._hosts[0]]))
        return state, self._new_events(self._hosts[0])

    def _note_serials(self, records: dict[str, Record]) -> None:
        for ve in values_of(records, ves.VES):
            self._serials |= {disk.name + OF_DISK: disk.seen_as for vm in ve.vms for disk in vm.disks}

    def _new_events(self, host: str) -> list[Event]:
        """Hosts answer at different times, so a new event may be older than the last one of another host."""
        events: list[Event] = []
        self._servers.client(host).call(requests.Events(self._began_s, 1000), on_event=events.append)
        events = [it for it in events if repr(it) not in self._heard]
        self._heard.update(map(repr, events))
        return events


def delete_remains(ask: Callable[[requests.Request[Any]], Any]) -> None:
    """Empty a site's trash, and delete the images and the schedule of a history."""
    ask(requests.Discard(""))
    for image in ask(requests.Images()).images:
        if image.name != "mini":
            ask(requests.DeleteImage(image.name))
    with suppress(UnknownObject):
        ask(requests.RemoveSchedule(TAG))


def prepare_site(servers: Servers, host: str) -> None:
    if not servers.client(host).call(requests.Targets()):
        servers.luc(host, f"lan add {LAN} --interface host0")
        servers.machines[host].sh(f"mkdir -p /mnt/nas; luc backup target add {TARGET} /mnt/nas/luc")
    servers.luc(host, "web enable")


def run_on(servers: Servers, seeds: range, counts: Counter[str]) -> None:
    """Raises `InvariantViolated`."""
    prepare_site(servers, "h1")
    for seed in seeds:
        print(f"seed {seed}", flush=True)
        backend = ServersBackend(seed, servers, counts)
        backend.clear()
        for machine in servers.machines.values():
            machine.throttle(SCALE.link_mbit)
        History(seed, backend).run()
        backend.end()
        counts["histories"] += 1
