"""API operations on VMs and VEs. Each asks the trackers and builds the answer for the client."""

from __future__ import annotations

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

import lucos
from lucos.actors import address
from lucos.actors.ports import Reboot, SetWorkload
from lucos.agent.asking import (
    SURVEY_TIMEOUT_S,
    Emit,
    documents_of,
    explained,
    glance_at,
    lineages_of,
    survey_of,
    warn_of_overloads,
)
from lucos.agent.description import AGENT, Describe, Description
from lucos.agent.doctor.replicas import examine_replicas
from lucos.agent.executing import run_in_guests
from lucos.agent.history import tell_events
from lucos.agent.media import check_images, warn_of_firmware, with_memory
from lucos.agent.parts import Parts
from lucos.agent.queueing import vjobs_of
from lucos.agent.risk import tell_risk
from lucos.agent.rows import node_rows, ve_rows, vm_rows, ways_to
from lucos.api import requests
from lucos.api.answers import WARNING, Finding, GuestRan, Info, NodeRow, Outcome, VeRow, VmRow
from lucos.api.requests import Request
from lucos.environments.adopting import ve_name
from lucos.environments.checkpoints import PREFIX
from lucos.environments.luc import ACTION_TIMEOUT_S
from lucos.environments.messages import (
    ENVIRONMENTS,
    AdoptVm,
    ApplyVe,
    Managed,
    ManageVms,
    MoveVm,
    Planned,
    PlanVe,
    ReleaseVm,
    RunVe,
    Surveyed,
    SwitchVe,
)
from lucos.environments.placing import SOLVE_TIMEOUT_S
from lucos.environments.protection import has_kept_disks
from lucos.environments.survey import (
    find_ve,
    host_of,
    instances_of,
    known_vms,
    locations,
    resolve_target,
    resolve_vm,
    unknown,
    ve_of,
)
from lucos.errors import AlreadyExists, LucError, Refused, Unreachable, from_wire
from lucos.hypervisors.hostkeys import with_host_seed
from lucos.model import Event, VeCheckpoint, VeState, VirtualEnvironment, VmSpec, VmState
from lucos.model.durability import REPLICATED
from lucos.model.names import spelled
from lucos.model.proposal import Proposal
from lucos.model.workload import check_workload
from lucos.plain import listed
from lucos.resources.messages import HOST, Executed
from lucos.resources.orders import SILENCE_S

AGAIN_S = 0.5
# Clients give up on an agent that says nothing, so it is never quiet for longer than this.
QUIET_S = 60.0


class Operations:
    """One method for each of `requests`, with the operation's name; those that send events take `emit`."""

    def __init__(self, agent: Parts) -> None:
        self._agent = agent

    async def _survey(self, ve: str = "") -> Surveyed:
        return await survey_of(self._agent, ve)

    async def ping(self, _: requests.Ping) -> dict[str, Any]:
        cpus = self._agent.config.host.cpus or os.cpu_count()
        return {"node": self._agent.node, "version": lucos.__version__, "pid": os.getpid(), "cpus": cpus}

    async def doctor(self, request: requests.Doctor) -> list[Finding]:
        return await self._agent.doctor.examine(request.everyone)

    async def ps(self, request: requests.Ps, emit: Emit) -> list[VmRow]:
        ve = request.ve
        survey = await glance_at(self._agent, emit, quick=request.quick)
        rows = vm_rows(survey, ve, stopped=request.stopped)
        if ve and not rows and not survey.error and find_ve(survey, ve) is None:
            vjobs = await vjobs_of(self._agent)
            if ve not in vjobs:
                raise unknown("VE", ve, [*vjobs, *(v.name for v in survey.ves)])
        return rows

    async def nodes(self, request: requests.Nodes, emit: Emit) -> list[NodeRow]:
        return node_rows(await glance_at(self._agent, emit, quick=request.quick), self._agent.members())

    async def ves(self, _: requests.Ves) -> list[VeRow]:
        survey = await self._survey()
        off = [vm for ve in survey.ves for vm in ve.off]
        room = Counter(await self._agent.image_room(off) if off else {})
        for name, lineage in (await lineages_of(self._agent)).items() if off else ():
            room[name] += lineage.current.unsaved_bytes if lineage.current else 0
        return ve_rows(survey, room)

    async def info(self, request: requests.Info) -> Info:
        name = request.name
        survey = await self._survey()
        rows = vm_rows(survey, stopped=True)
        nodes = {row.name: row for row in node_rows(survey, self._agent.members())}
        # As in rules: @h1 is the host, also where a VE is called h1.
        ve = None if name.startswith("@") else find_ve(survey, name)
        name = name.removeprefix("@")
        if ve is not None:
            row = next(r for r in ve_rows(survey) if r.name == name)
            mine = tuple(r for r in rows if r.ve == name)
            facts = ways_to(ve, self._agent.config.agent.listen)
            if name in nodes:
                facts["also"] = f"a host is called {name}, too: luc info @{name} shows it"
            return Info("ve", name, row, constraints=ve.constraints, vms=mine, facts=facts, file=ve.source)
        if name in nodes:
            facts = {}
            if name in survey.snapshots:
                described = await self._agent.runtime.ask(address(name, AGENT), Describe, 3.0)
                assert isinstance(described, Description)
                facts = described.facts
                if strangers := survey.snapshots[name].strangers:
                    facts["other_vms"] = [f"{vm.spec.id} ({vm.state})" for vm in strangers]
            here = tuple(r for r in rows if r.node == name)
            return Info("node", name, nodes[name], vms=here, facts=facts)
        vjobs = await vjobs_of(self._agent)
        if name in vjobs:
            mine = tuple(r for r in rows if r.ve == name)
            return Info("vjob", name, vjobs[name], vms=mine)
        known = [*known_vms(survey), *nodes, *(v.name for v in survey.ves), *vjobs]
        if name not in known and not any(vm.partition(".")[2] == name for vm in known):
            raise unknown("VM, VE, vjob or node", name, known)
        vm = resolve_vm(survey, name)
        vm_row = next((r for r in rows if r.id == vm), None)  # none while it waits for a host
        running = instances_of(survey).get(vm)
        spec = running.spec if running else next(v for e in survey.ves for v in e.vms if v.id == vm)
        ve = find_ve(survey, spec.ve)
        facts = ways_to(ve, self._agent.config.agent.listen, vm) if ve else {}
        if vm_row is None:
            facts["node"] = f"none that answers; luc info {spec.ve} shows the state of its VE"
        elif vm_row.node and not spec.adopted:
            facts |= await tell_risk(self._agent.runtime, vm, vm_row.node)
        return Info("vm", vm, vm_row, spec, spec.constraints, facts=facts)

    # --- events -----------------------------------------------------------------------------------------

    async def events(self, request: requests.Events, emit: Emit) -> None:
        await tell_events(self._agent, request, emit)

    async def _narrated(self, emit: Emit, work: Awaitable[Any], about: set[str]) -> Any:
        """Await `work` and pass on the events `about` it. `shop.*` and `*.web1` stand for VMs."""
        log = self._agent.events
        queue = log.follow()
        log.ask_peers(self._agent.present())
        task = asyncio.ensure_future(work)
        said_s = task.get_loop().time()
        try:
            while not task.done() or not queue.empty():
                getter = asyncio.ensure_future(queue.get())
                await asyncio.wait({task, getter}, timeout=QUIET_S, return_when=asyncio.FIRST_COMPLETED)
                now_s = task.get_loop().time()
                if getter.done():
                    event = getter.result()
                    ve, dot, name = event.subject.partition(".")
                    if event.subject in about or (dot and about & {f"{ve}.*", f"*.{name}"}):
                        said_s = now_s
                        await emit(event)
                else:
                    getter.cancel()
                if now_s >= said_s + QUIET_S:
                    said_s, subject = now_s, min(about, default="")
                    await emit(Event(time.time(), self._agent.node, "vm.progress", subject, "under way"))
            return await task
        finally:
            task.cancel()
            log.unfollow(queue)

    # --- acting ------------------------------------------------------------------------------------------

    async def _managed(
        self, emit: Emit, question: Callable[[int], Any], about: set[str], limit_s: float | None = None
    ) -> list[Outcome]:
        """Wait for the environments tracker as long as it works, or as long as the client has said."""
        try:
            async with asyncio.timeout(limit_s):
                asked = self._agent.runtime.ask(ENVIRONMENTS, question, ACTION_TIMEOUT_S)
                answer = await self._narrated(emit, asked, about)
        except TimeoutError:
            hint = "the hosts go on; luc events --follow shows what they do"
            raise Unreachable(f"{min(about)} is not done after {limit_s:g} s", hint=hint) from None
        assert isinstance(answer, Managed)
        if answer.error:
            raise await explained(self._agent, answer.kind, answer.error, answer.hint)
        return list(answer.outcomes)

    async def _placed(
        self, emit: Emit, question: Callable[[int], Any], about: set[str], limit_s: float | None = None
    ) -> list[Outcome]:
        """As `_managed`, for a request that gives VMs to hosts."""
        outcomes = await self._managed(emit, question, about, limit_s)
        nodes = (outcome.node for outcome in outcomes if outcome.ok and outcome.state == VmState.RUNNING)
        await warn_of_overloads(self._agent, nodes, emit)
        return outcomes

    async def run(self, request: requests.Run, emit: Emit) -> VeRow:
        ve = await self._checked(with_host_seed(request.ve), emit)
        about = {ve.name, f"{ve.name}.*"}
        outcomes = await self._placed(emit, lambda c: RunVe(c, ve), about, request.timeout_s)
        await self._warn_of_waiting(ve, emit)
        nodes = tuple(sorted({o.node for o in outcomes}))
        return VeRow(ve.name, "running", len(ve.vms), len(outcomes), nodes)

    async def plan(self, request: requests.Plan, emit: Emit) -> Proposal:
        question = partial(PlanVe, ve=request.ve and await self._checked(request.ve, emit))
        answer = await self._agent.runtime.ask(ENVIRONMENTS, question, SURVEY_TIMEOUT_S + SOLVE_TIMEOUT_S)
        assert isinstance(answer, Planned)
        if answer.proposal is None:
            raise await explained(self._agent, answer.kind, answer.error, answer.hint)
        return answer.proposal

    async def apply(self, request: requests.Apply, emit: Emit) -> list[Outcome]:
        ve, plan = await self._checked(with_host_seed(request.ve)), request.plan
        about = {ve.name, f"{ve.name}.*", *(step.action.vm for step in plan.actions)}
        outcomes = await self._placed(emit, lambda c: ApplyVe(c, ve, plan), about, request.timeout_s)
        await self._warn_of_waiting(ve, emit)
        return outcomes

    async def _warn_of_waiting(self, ve: VirtualEnvironment, emit: Emit) -> None:
        """Say which VMs with a `restart` are not replicated, as the LUC has too few hosts."""
        if not any(vm.waits_for_host for vm in ve.vms):
            return
        with suppress(LucError):  # the command has done its work all the same
            vms = (find_ve(await self._survey(ve.name), ve.name) or replace(ve, vms=())).vms
            if waiting := [
                vm.id
                for vm in vms
                if vm.waits_for_host and has_kept_disks(vm) and vm.durability != REPLICATED
            ]:
                text = (
                    f"{listed(waiting, 3)}: not replicated, as the LUC has too few hosts. "
                    'A VM whose host is lost waits for it; durability = "host" restarts it with older data'
                )
                await emit(Event(time.time(), self._agent.node, WARNING, ve.name, text))

    async def _checked(self, ve: VirtualEnvironment, emit: Emit | None = None) -> VirtualEnvironment:
        """The VE with its VMs' memory. Raises if an image is missing, or a batch job has its name."""
        checking = check_images(self._agent, ve.vms)
        await (self._narrated(emit, checking, {vm.image for vm in ve.vms}) if emit else checking)
        await self._check_name(ve.name)
        if emit:
            await warn_of_firmware(self._agent, ve.vms, emit)
            for lack in examine_replicas(self._agent, ve.vms):
                await emit(
                    Event(time.time(), self._agent.node, WARNING, ve.name, f"{lack.text} ({lack.fix})")
                )
        return replace(ve, vms=await with_memory(self._agent, ve.vms))

    async def _check_name(self, ve: str) -> None:
        if vjob := spelled(ve, await vjobs_of(self._agent)):
            hint = f"luc info {vjob} shows it; choose another name"
            raise AlreadyExists(f"a vjob called {vjob} is in the queue", hint=hint)

    async def _manage(
        self,
        emit: Emit,
        verb: str,
        target: str,
        *,
        keep: bool = False,
        shutdown_s: float = 0.0,
        store: bool = False,
    ) -> list[Outcome]:
        about = {target, f"{target}.*", f"*.{target}"}
        return await self._managed(emit, lambda c: ManageVms(c, verb, target, keep, shutdown_s, store), about)

    async def pause(self, request: requests.Pause, emit: Emit) -> list[Outcome]:
        return await self._manage(emit, "pause", request.target)

    async def resume(self, request: requests.Resume, emit: Emit) -> list[Outcome]:
        """Resume a suspended VE, or unpause VMs."""
        target = request.target
        ve = find_ve(await self._survey(ve_of(target)), target)
        if ve is not None and ve.state is VeState.SLEEPING:
            return await self._switch(emit, "resume", target)
        return await self._manage(emit, "unpause", target)

    async def suspend(self, request: requests.Suspend, emit: Emit) -> list[Outcome]:
        return await self._switch(emit, "suspend", request.ve)

    async def _switch(self, emit: Emit, event: str, ve: str) -> list[Outcome]:
        return await self._placed(emit, lambda c: SwitchVe(c, ve, event), {ve, f"{ve}.*"})

    async def stop(self, request: requests.Stop, emit: Emit) -> list[Outcome]:
        return await self._manage(
            emit, "shutdown", request.target, shutdown_s=request.timeout_s, store=request.store
        )

    async def kill(self, request: requests.Kill, emit: Emit) -> list[Outcome]:
        return await self._manage(emit, "kill", request.target)

    async def start(self, request: requests.Start, emit: Emit) -> list[Outcome]:
        """Start stopped or failed VMs with their disks."""
        survey = await self._survey(ve_of(request.target))
        vms = resolve_target(survey, request.target)
        ve = ve_of(vms[0])
        lost = tuple(vms) if request.from_store else ()
        question = partial(SwitchVe, ve=ve, event="start", restart=tuple(vms), lost=lost)
        return await self._placed(emit, question, {ve, *vms})

    async def delete(self, request: requests.Delete, emit: Emit) -> list[Outcome]:
        if request.keep_disks:
            stopped = await self._manage(emit, "shutdown", request.target)
            if not all(outcome.ok for outcome in stopped):
                return stopped
        return await self._manage(emit, "remove", request.target, keep=request.keep_disks)

    async def adopt(self, request: requests.Adopt, emit: Emit) -> Outcome:
        vm, ve, node = request.vm, request.ve, request.node
        await self._check_name(ve_name(vm, ve))
        return (await self._managed(emit, lambda c: AdoptVm(c, vm, ve, node), {vm}))[0]

    async def release(self, request: requests.Release, emit: Emit) -> Outcome:
        return (await self._managed(emit, lambda c: ReleaseVm(c, request.vm), {request.vm}))[0]

    async def migrate(self, request: requests.Migrate, emit: Emit) -> Outcome:
        survey = await self._survey(request.vm.rpartition(".")[0])
        full = resolve_vm(survey, request.vm)
        question = partial(MoveVm, vm=full, node=request.node, force=request.force)
        return (await self._placed(emit, question, {full}))[0]

    async def reboot(self, request: requests.Reboot, emit: Emit) -> list[Outcome]:
        survey = await self._survey(ve_of(request.target))
        where, vms = locations(survey), resolve_target(survey, request.target)
        on = [vm for vm in vms if vm in where] or vms
        question = partial(Reboot, hard=request.hard)
        outcomes = await self._each(emit, on, where, question, SILENCE_S)
        return [msgspec.structs.replace(o, state=VmState.RUNNING if o.ok else "") for o in outcomes]

    async def exec(self, request: requests.Exec) -> list[GuestRan]:
        return await run_in_guests(self._agent, request)

    async def _each(
        self,
        emit: Emit,
        vms: Sequence[str],
        where: Mapping[str, str],
        question: Callable[..., Any],
        timeout_s: float,
    ) -> list[Outcome]:
        """Send `question` to the host of each VM, in parallel."""

        async def one(vm: str) -> Outcome:
            if vm not in where:
                return Outcome(vm, False, error="it is on no host that answers")
            node = where[vm]
            try:
                done = await self._executed(node, partial(question, vm=vm), timeout_s)
            except LucError as error:
                return Outcome(vm, False, node=node, error=error.message)
            image = f"{vm}@{done.version}" if done.version else ""
            return Outcome(vm, True, node=node, image=image, note=done.note)

        return list(await self._narrated(emit, asyncio.gather(*map(one, vms)), set(vms)))

    async def load(self, request: requests.Load, emit: Emit) -> Outcome:
        workload, wait_s = request.workload, request.wait_s
        check_workload(workload)
        deadline_s = time.monotonic() + wait_s
        told = False
        while True:
            spec, node = await self.locate(request.vm)
            try:
                await self._executed(node, partial(SetWorkload, vm=spec.id, workload=workload), 30.0)
                return Outcome(spec.id, True, "running", node)
            except Unreachable:
                if time.monotonic() >= deadline_s:
                    raise
            if not told:
                text = f"{spec.id} does not answer yet: waiting until it has started, {wait_s:.0f} s at most"
                await emit(Event(time.time(), node, "vm.starting", spec.id, text))
                told = True
            await asyncio.sleep(AGAIN_S)

    async def _executed(self, node: str, question: Callable[[int], Any], timeout_s: float) -> Executed:
        answer = await self._agent.runtime.ask(address(node, HOST), question, timeout_s)
        assert isinstance(answer, Executed)
        if not answer.ok:
            raise from_wire(answer.kind, answer.error)
        return answer

    async def locate(self, vm: str) -> tuple[VmSpec, str]:
        """A running VM and its host."""
        survey = await self._survey(vm.rpartition(".")[0])
        full = resolve_vm(survey, vm)
        node, instance = host_of(survey, full), instances_of(survey)[full]
        if instance.state is VmState.SLEEPING:
            raise Refused(
                f"{full} is suspended", hint=f"luc info {instance.spec.ve} shows the state of its VE"
            )
        return instance.spec, node

    async def spelled(self, request: Request[Any]) -> Request[Any]:
        """The request with the letter case of its names corrected."""
        survey = await self._survey()
        hosts = (*survey.members, *self._agent.members())
        ids = known_vms(survey)
        known = {
            *(each.ve.name for each in await documents_of(self._agent, PREFIX, VeCheckpoint)),
            *(ve.name for ve in survey.ves),
            *await vjobs_of(self._agent),
            *(name for member in hosts for name in (member.node, f"@{member.node}")),
            *ids,
            *(vm.partition(".")[2] for vm in ids),
        }
        found = {}
        for field in _NAMES & set(request.__struct_fields__):
            name = getattr(request, field)
            if isinstance(name, str) and name not in known:
                # A removed host is not in `known`, but host names are always in lower case.
                found[field] = spelled(name, known) or (name.lower() if field == "node" else name)
        return msgspec.structs.replace(request, **found)


_NAMES = {"name", "node", "target", "ve", "vm"}
