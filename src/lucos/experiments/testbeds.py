"""Where a run takes place: on this machine alone, or in the simulator. `real.py` has the real hosts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import closing
from functools import partial
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from lucos.api.requests import Deploy, Request
from lucos.common.errors import InputError, Refused
from lucos.experiments.file import Run
from lucos.model import Resources
from lucos.model.ve.fleet import check_memory
from lucos.resources.host.settings import HostSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.fleets import unplugged
from lucos.simulator.platform import HostPlan, Platform, SitePlan

T = TypeVar("T")
Repair = Callable[[], None]


class Testbed:
    """The base testbed, without hosts. `described` is true if a testbed's hosts come from [hosts]."""

    title = "this machine"
    simulated = False
    described = False

    def check(self, run: Run) -> None:
        """Raise `LucError` if the run cannot succeed here."""

    def perform(self, run: Run, work: Callable[[], Coroutine[Any, Any, T]]) -> T:  # noqa: ARG002
        """Make the hosts, do the work, and remove all that was made."""
        return asyncio.run(work())

    async def call(self, request: Request[T]) -> T:
        raise NotImplementedError

    async def blocking(self, call: Callable[[], T]) -> T:
        return call()

    def inflict(self, kind: str, host: str) -> Repair:
        raise NotImplementedError

    async def accel(self) -> str:
        """What runs the guests, kvm or tcg; "" where it is not known."""
        return ""

    def sent_mib(self) -> float | None:
        """Total traffic between hosts in MiB, or None if unknown."""
        return None

    def room_mib(self, images: list[str]) -> float | None:  # noqa: ARG002
        """The size of the data changed in these image versions in MiB, or None if unknown."""
        return None


def check_hosts(run: Run, free_mib: Mapping[str, float]) -> None:
    """Refuse a run that needs more hosts or memory than there is."""
    check_memory(run.vms, free_mib.values(), "take more or larger hosts, or leave the value out with --set")
    for step in run.tables.step:
        if step.do == "migrate" and len(free_mib) < 2:
            raise Refused("migrate needs two hosts, and there is one")
        if step.to and step.to not in free_mib:
            raise InputError(f"migrate: there is no host {step.to}", hint=f"the first is {min(free_mib)}")


def check_described(run: Run) -> None:
    check_hosts(run, dict.fromkeys(run.hosts.names, run.hosts.memory_mib))
    if run.vjobs and run.tables.scheduler.strategy != "queue":
        raise InputError("submit needs a queue", hint='write strategy = "queue" under [scheduler]')


class Simulator(Testbed):
    title = "the simulator"
    simulated = described = True
    _agent: SimulatedAgent

    def check(self, run: Run) -> None:
        for step in run.tables.step:
            if step.do == "local":
                raise InputError("a local step cannot be simulated", hint="leave out --simulated")
            if step.command and step.simulated_s is None:
                hint = "simulated_s = 5 in that step lets 5 s pass in its place"
                raise InputError(f"simulated guests run no commands, such as {step.command!r}", hint=hint)
        if any(vjob.command for vjob in run.vjobs):
            hint = 'give the VMs a workload such as "work:60" instead'
            raise InputError("simulated guests run no commands, such as run of [job]", hint=hint)
        check_described(run)

    def perform(self, run: Run, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        hosts, model = run.hosts, run.tables.hypervisor
        available = Resources(100.0 * hosts.cpus * hosts.overcommit, hosts.memory_mib)
        link_mibps = hosts.link_mibps or model.link_mibps
        plans = tuple(HostPlan(name, "s1", available, link_mibps=link_mibps) for name in hosts.names)
        cluster = SimulatedCluster(
            run.seed,
            Platform((SitePlan("s1"),), plans),
            scheduler=run.tables.scheduler,
            overlay="full" if run.spared != hosts.names else "oracle",
            host=HostSettings(available, post_copy=hosts.post_copy, notices=True),
            fleet=replace(model, disks_stay=True),
            keep_events=False,
        )
        for host in cluster.fleet.hosts:
            host.capacity = Resources(100.0 * hosts.cpus, hosts.memory_mib)
        if cluster.oracle is None:
            cluster.settle()
        cluster.simulation.run(cluster.simulation.now_s + 2.0)
        self._agent = SimulatedAgent(cluster, run.spared[0])
        with closing(cluster.policies) as own:
            result = self._agent.run(work())
        own.check()
        return result

    async def call(self, request: Request[T]) -> T:
        if isinstance(request, Deploy) and request.fleet:
            request = cast("Request[T]", Deploy(unplugged(request.fleet)))
        return await self._agent.call(request)

    def inflict(self, kind: str, host: str) -> Repair:
        cluster = self._agent.luc
        if kind == "host killed":
            cluster.crash_host(host)
            return partial(cluster.repair_host, host)
        if kind == "agent killed":
            cluster.simulation.nodes[host].crash()
            return partial(cluster.start_agent, host)
        cluster.cut([host])
        return cluster.heal

    def sent_mib(self) -> float:
        return self._agent.luc.fleet.migrated_mib
