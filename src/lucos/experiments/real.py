"""Testbeds with real hosts: an existing cluster, or a lab created for the run.

A run records its resources before it creates them, so the next command can remove them after a `kill -9`.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client
from lucos.common.atomic_files import write_atomically
from lucos.common.errors import AlreadyExists, InputError, LucError, OperationFailed, Refused, UnknownObject
from lucos.control.config import dump_config, load_config
from lucos.experiments.file import Run
from lucos.experiments.testbeds import Repair, T, Testbed, check_described, check_hosts
from lucos.lab import lab, network
from lucos.lab.host import STORE
from lucos.lab.record import LabRecord, check_record, read_record, write_record
from lucos.lab.requirements import check_machine
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

MADE = "made.json"
_REMOVE_S = 400.0


class _Made(msgspec.Struct, frozen=True):
    socket: str
    ves: list[str]
    vjobs: list[str]
    lab: str = ""


def clean_up(directory: Path) -> None:
    """Remove what the last run in this folder has made."""
    path = directory / MADE
    if not path.exists():
        return
    made = msgspec.json.decode(path.read_bytes(), type=_Made)
    try:
        # In a lab too: the disks are in the machine's image store, which stays.
        client = Client(made.socket)
        for name in made.vjobs:
            with suppress(UnknownObject):
                client.call(requests.Cancel(name), answer_timeout_s=_REMOVE_S)
        for name in made.ves:
            with suppress(UnknownObject):
                for outcome in client.call(requests.Delete(name), answer_timeout_s=_REMOVE_S):
                    if not outcome.ok:
                        raise OperationFailed(f"{outcome.vm}: {outcome.error}")
    except LucError as error:
        if not made.lab:
            hint = f"the same command tries again; if they are gone, remove {path}"
            raise OperationFailed(f"cannot remove the last run's VMs: {error.message}", hint=hint) from None
    if made.lab:
        lab.lab_down(made.lab)
    path.unlink()


class RunningCluster(Testbed):
    title = "a running LUC"  # stored in results, and compared when an experiment resumes

    def __init__(self, directory: Path, socket: str = "") -> None:
        self._directory, self._socket = directory, socket

    def check(self, run: Run) -> None:
        for step in run.tables.step:
            if step.hosts:
                hint = "add [hosts] and leave out --socket for a lab, or add --simulated"
                raise InputError(
                    f"the step {step.do} would disturb other VMs of a running cluster", hint=hint
                )
        client = Client(self._socket)
        self._socket = os.path.abspath(client.path)
        taken = {row.name.lower() for row in client.call(requests.Ves())}
        taken |= {row.name.lower() for row in client.call(requests.Queue())} if run.vjobs else set()
        for name in (run.vms[0].ve, *(vjob.name for vjob in run.vjobs)):
            if name.lower() in taken:
                raise AlreadyExists(f"{name} exists already", hint="choose another name under [ve]")
        rows = [row for row in client.call(requests.Nodes()) if row.status == "alive" and not row.draining]
        check_hosts(run, {row.name: max(row.memory_capacity_mib - row.memory_used_mib, 0) for row in rows})

    def perform(self, run: Run, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        clean_up(self._directory)
        try:
            self._prepare(run)
            return asyncio.run(work())
        finally:
            clean_up(self._directory)

    def _prepare(self, run: Run) -> None:
        self.check(run)  # somebody may have taken the name since, and that VE must not be removed
        self._note(run)

    def _note(self, run: Run, lab_name: str = "") -> None:
        ves = [run.fleet.ve.name] if run.fleet else []
        made = _Made(self._socket, ves, [vjob.name for vjob in run.vjobs], lab_name)
        write_atomically(self._directory / MADE, msgspec.json.encode(made))

    async def call(self, request: requests.Request[T]) -> T:
        client = Client(self._socket)
        try:
            return await self.blocking(lambda: client.call(request, answer_timeout_s=None))
        finally:
            client.hang_up()

    async def blocking(self, call: Callable[[], T]) -> T:
        # A thread of its own: the loop's pool would limit how many migrations run at once.
        pool = ThreadPoolExecutor(1)
        try:
            return await asyncio.wrap_future(pool.submit(call))
        finally:
            pool.shutdown(wait=False)


class Lab(RunningCluster):
    title = "a lab"
    described = True
    _record: LabRecord

    def check(self, run: Run) -> None:
        check_described(run)
        try:
            check_record(_record_of(run))
        except InputError as error:
            raise Refused(f"[hosts]: {error.message}", hint="--simulated has no such limit") from None
        needed_mib = sum(vm.memory_mib for vm in run.vms) * max(len(run.vjobs), 1)
        needed_mib = min(needed_mib, run.hosts.count * run.hosts.memory_mib)
        memory_mib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
        if needed_mib > memory_mib:
            words = f"the VMs need {needed_mib:,} MiB of memory, and this machine has {memory_mib:,}"
            raise Refused(words, hint="leave the value out with --set, or add --simulated")
        check_machine(sites=1)
        with closing(Library(STORE.parent)) as images:
            for image in {vm.image for vm in run.vms} - {"", "mini"}:
                images.catalogue.resolve(image)

    def _prepare(self, run: Run) -> None:
        if any(vm.image == "mini" for vm in run.vms):
            with closing(Library(STORE.parent)) as images:
                install_mini(images, progress=lambda _: None)
        record = self._record = _record_of(run)
        name, hosts = record.name, run.hosts
        self._socket = str(record.host(run.spared[0]).agent_socket)
        self._note(run, name)
        lab.lab_up(
            name,
            nodes=hosts.count,
            cpus=hosts.cpus,
            memory_mib=hosts.memory_mib,
            scheduler=run.tables.scheduler,
            agents=False,
        )
        write_record(replace(read_record(name), agents=True))
        for host in record.hosts:
            path = host.root_dir / "etc/luc/agent.toml"
            config = load_config(path)
            hypervisor = replace(config.hypervisor, post_copy=hosts.post_copy)
            offered = replace(config.host, cpus=hosts.cpus * hosts.overcommit)
            path.write_text(dump_config(replace(config, host=offered, hypervisor=hypervisor)))
            if hosts.link_mibps:
                network.limit_link(host, hosts.link_mibps)
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(pool.map(partial(lab.start_agent, name), hosts.names))
        lab.lab_together(lab.lab_state(name), 60.0)

    def inflict(self, kind: str, host: str) -> Repair:
        name = self._record.name
        if kind == "host cut off":
            lab.lab_cut(name, [host])
            return partial(lab.lab_heal, name)
        (lab.lab_kill if kind == "host killed" else lab.kill_agent)(name, host)
        return partial(lab.lab_revive, name, host)

    async def accel(self) -> str:
        with suppress(LucError):
            return str((await self.call(requests.Info("@h1"))).facts.get("accel", ""))
        return ""

    def sent_mib(self) -> float:
        return sum(map(network.sent_bytes, self._record.hosts)) / 2**20

    def room_mib(self, images: list[str]) -> float | None:
        with closing(Library(STORE.parent)) as library:
            sizes = [library.changed_bytes(library.catalogue.resolve(image).version) for image in images]
        return None if None in sizes else sum(filter(None, sizes)) / 2**20


def _record_of(run: Run) -> LabRecord:
    hosts = run.hosts
    return LabRecord(
        f"exp-{secrets.token_hex(4)}", hosts.count, 1, 0.0, hosts.cpus, hosts.memory_mib, True, ()
    )
