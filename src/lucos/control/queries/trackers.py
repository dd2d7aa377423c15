"""Queries to the trackers that several operations share, and their errors and warnings."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.actors.ports import REGISTRY, RegistryGet
from lucos.common.errors import RegistryFailed, Unreachable
from lucos.common.plain import counted, listed
from lucos.common.retries import Attempts
from lucos.control.agent import AgentContext
from lucos.control.calls import HEALTH_S, call, call_each, explained, outage_text
from lucos.control.power_states import POWER
from lucos.environments.messages import ENVIRONMENTS, Survey, Surveyed
from lucos.environments.name_lookup import locations, switching_over, ve_of
from lucos.environments.surveyor import WHOLE_S
from lucos.model import Event, VmSpec
from lucos.model.events import EventKind
from lucos.model.names import matches
from lucos.model.overload import overload_of
from lucos.overlay import Member
from lucos.overlay.messages import MEMBERSHIP, Lookup
from lucos.registry.client import TIMEOUT_S
from lucos.registry.encoding import decode
from lucos.registry.table import Table
from lucos.resources.host.snapshots import AskRoom
from lucos.resources.messages import HOST, VOLUME_MANAGER, TakeSnapshot
from lucos.volumes.lineage import Lineage
from lucos.volumes.messages import CheckVolumes, VolumesChecked
from lucos.volumes.records import VOLUMES

SURVEY_TIMEOUT_S = 6.0
# A survey that takes longer may be waiting for a registry without a quorum.
SLOW_S = 0.5
LOOKUP_S = 5.0
CAPACITY_TIMEOUT_S = 3.0
ARRIVAL_S, ARRIVAL_POLL_S = 5.0, 0.1
REPORT_S = 5.0
NAMED_MAX = 5

T = TypeVar("T")
Emit = Callable[[Event], Awaitable[None]]


async def survey_of(agent: AgentContext, ve: str = "") -> Surveyed:
    """Survey the reachable hosts and registered VEs; `ve` may narrow the survey. Raises `Unreachable`."""
    answer = await _survey(agent, ve)
    if answer.error:
        raise await explained(agent, RegistryFailed(answer.error))
    return answer


async def reachable_survey(agent: AgentContext, ve: str = "", *, quick: bool = False) -> Surveyed:
    """Like `survey_of`, but without a quorum it soon returns the hosts' reports, with an `error`."""
    full = asyncio.ensure_future(_survey(agent, ve, quick=quick))
    try:
        if agent.config.registry.managed or agent.config.registry.etcd:
            await asyncio.wait([full], timeout=SLOW_S)
            if not full.done() and (bare := await _without_quorum(agent, full, quick=quick)):
                return bare
        answer = await full
    finally:
        full.cancel()
    if answer.error:
        return replace(answer, error=outage_text(await agent.probe_registry(HEALTH_S), answer.error))
    return answer


async def _without_quorum(
    agent: AgentContext, full: asyncio.Future[Surveyed], *, quick: bool
) -> Surveyed | None:
    """Survey only the hosts. None if the registry has a quorum, or if the `full` survey succeeds first."""
    probe = asyncio.ensure_future(agent.probe_registry(HEALTH_S))
    either: list[asyncio.Future[Any]] = [full, probe]
    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
    if full.done() or probe.result().works:
        return None
    bare = await _survey(agent, quick=quick, records=False)
    if full.done() and not full.exception() and not full.result().error:
        return None
    return replace(bare, error=outage_text(probe.result(), bare.error))


def reachable_vms(survey: Surveyed, name: str) -> list[str]:
    """The VMs that a full name, a VE's name or a pattern means in a survey without records.

    A VM's short name is refused, because it may also be the name of a VE on an unreachable host.
    """
    vms, is_pattern = sorted(locations(survey)), bool(set(name) & set("*?["))
    if found := [vm for vm in vms if (matches(vm, name) if is_pattern else name in (vm, ve_of(vm)))]:
        return found
    if meant := [vm for vm in vms if vm.partition(".")[2] == name]:
        why = f"cannot look up the short name {name}: {survey.error}"
        raise Unreachable(why, hint=f"give the full name: {listed(meant, NAMED_MAX)}")
    why = f"{name} runs on no host that answers, and {survey.error}"
    raise Unreachable(why, hint="luc ps lists the reachable VMs; luc doctor says what to do")


def unseen_vms(survey: Surveyed) -> str:
    """Words for the VMs that a survey without records lacks."""
    hosts = sorted({*survey.silent, *(member.node for member in survey.members)} - survey.snapshots.keys())
    return f"VMs on unreachable hosts ({listed(hosts, NAMED_MAX)})" if hosts else "VMs on unreachable hosts"


async def best_effort_survey(agent: AgentContext, emit: Emit, *, quick: bool = False) -> Surveyed:
    """A best-effort survey for listings. Warns through `emit` if hosts or the registry are unreachable."""
    answer = await reachable_survey(agent, quick=quick)
    if answer.error:
        text = (
            f"{answer.error}: {unseen_vms(answer)}, stopped VMs, owners and tags are missing here, "
            "and VEs cannot be changed; luc doctor says what to do"
        )
        await emit(Event(time.time(), agent.node, EventKind.WARNING, "registry", text))
    await warn_of_silent(agent, answer.silent, emit)
    return answer


async def warn_of_silent(agent: AgentContext, silent: Sequence[str], emit: Emit) -> None:
    if silent:
        text = f"no answer from {listed(silent, NAMED_MAX)}: this list is incomplete"
        await emit(Event(time.time(), agent.node, EventKind.WARNING, "hosts", text))


async def warn_of_overloads(agent: AgentContext, nodes: Iterable[str], emit: Emit) -> None:
    """Warn about CPU overload on hosts that have just received VMs, the worst first."""
    loads = await call_each(agent, sorted({*nodes}), HOST, AskRoom, CAPACITY_TIMEOUT_S)
    found = [over for host, it in loads.items() if (over := overload_of(host, it.load_pct, it.capacity_pct))]
    found.sort(key=lambda over: over.capacity_pct / over.load_pct)
    for over in found[:NAMED_MAX]:
        await emit(Event(time.time(), agent.node, EventKind.WARNING, over.node, str(over)))
    if rest := found[NAMED_MAX:]:
        text = f"{counted(len(rest), 'more host')} will be overloaded; luc host ls shows their loads"
        await emit(Event(time.time(), agent.node, EventKind.WARNING, "hosts", text))


async def all_hosts(agent: AgentContext) -> tuple[list[str], list[str]]:
    """The names of all hosts that may be present, and a description of any that could not be listed.

    Names outside this host's view come from the registry.
    """
    present = agent.present()
    if agent.whole:
        return present, []
    known = {member.node for member in agent.members()}
    try:
        others = (await agent.roster.addresses()).keys() - known
        others -= {host.node.name for host in await POWER.values(agent) if host.boot}
    except Unreachable:
        return present, [f"the hosts that {agent.node} does not know, as the registry is unreachable"]
    return sorted({*present, *others}), []


def without_witness(agent: AgentContext, hosts: Iterable[str]) -> list[str]:
    witnesses = {member.node for member in agent.members() if member.witness}
    return [host for host in hosts if host not in witnesses]


async def member_of(agent: AgentContext, node: str) -> Member | None:
    """The membership record of a host, even outside the view; None if unknown. Raises `Unreachable`."""
    known = next((member for member in agent.members() if member.node == node), None)
    if known or agent.whole:
        return known
    found = await call(agent, MEMBERSHIP, partial(Lookup, key=node), LOOKUP_S)
    if not found.holders:
        why = f"it is unknown whether {node} runs: its neighbours on the ring do not answer"
        raise Unreachable(why, hint="try again in a moment; luc host ls shows which hosts do not answer")
    return next((holder for holder in found.holders if holder.node == node), None)


async def documents_of(
    agent: AgentContext, table: Table[T], name_prefix: str = "", *, exact: bool = False
) -> tuple[T, ...]:
    """A table's values, for users: a failure raises `Unreachable` with a diagnosis of the registry."""
    question = partial(RegistryGet, prefix=table.key(name_prefix), exact=exact)
    reply = await call(agent, REGISTRY, question, TIMEOUT_S)
    found, error = decode(reply, table.kind)
    if error:
        raise await explained(agent, RegistryFailed(error))
    return found


async def _survey(
    agent: AgentContext, ve: str = "", *, quick: bool = False, records: bool = True
) -> Surveyed:
    question = partial(Survey, ve=ve, quick=quick, records=records)
    survey = await call(agent, ENVIRONMENTS, question, SURVEY_TIMEOUT_S)
    # With a silent host, an incoming VM may still run there.
    return survey if quick or survey.silent else await _with_arrivals(agent, survey, ve)


async def _with_arrivals(agent: AgentContext, survey: Surveyed, ve: str) -> Surveyed:
    """Add the VMs that are switching over, once their destinations report them. `ve` may be a short name."""
    moving = {vm: node for vm, node in switching_over(survey).items() if vm not in survey.away}
    awaited = {vm: node for vm, node in moving.items() if ve in ("", *vm.split(".", 1))}
    if not awaited:
        return survey
    async for _ in Attempts(ARRIVAL_POLL_S, ARRIVAL_S):
        fresh = await call_each(agent, sorted({*awaited.values()}), HOST, TakeSnapshot, WHOLE_S)
        for node, new in fresh.items():
            old = survey.snapshots[node]
            ended = {vm for vm, host in awaited.items() if host == node and vm not in new.incoming}
            arrived = (view for view in new.vms if view.instance.spec.id in ended)
            incoming = tuple(vm for vm in old.incoming if vm not in ended)
            patched = replace(old, vms=(*old.vms, *arrived), incoming=incoming, reserved=new.reserved)
            survey = replace(survey, snapshots=survey.snapshots | {node: patched})
            awaited = {vm: host for vm, host in awaited.items() if vm not in ended}
        if not awaited:
            break
    return survey


async def lineages_of(agent: AgentContext) -> dict[str, Lineage]:
    return {lineage.name: lineage for lineage in await documents_of(agent, VOLUMES)}


async def specs_on(agent: AgentContext, hosts: Iterable[str]) -> list[VmSpec]:
    """The specs with which VMs run on those of the hosts that answer."""
    snapshots = await call_each(agent, sorted({*hosts}), HOST, TakeSnapshot, REPORT_S)
    return [instance.spec for snapshot in snapshots.values() for instance in snapshot.instances]


async def reports_of(agent: AgentContext, hosts: Iterable[str]) -> dict[str, VolumesChecked]:
    """Disk reports by host. Hosts that fail to report are omitted."""
    question = partial(CheckVolumes, everything=True)
    reports = await call_each(agent, sorted({*hosts}), VOLUME_MANAGER, question, REPORT_S)
    return {host: report for host, report in reports.items() if not report.error}
