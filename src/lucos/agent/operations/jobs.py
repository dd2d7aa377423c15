"""Operations on batch jobs."""

from __future__ import annotations

import asyncio
import io
import secrets
import time
from collections.abc import Sequence
from functools import partial
from itertools import islice

from msgspec.structs import replace

from lucos.access.owners import growth
from lucos.access.owners.reuse import reusing_names
from lucos.access.owners.rules import own_job, own_job_file, rule
from lucos.api import requests
from lucos.common.errors import AlreadyExists, Refused, UnknownObject
from lucos.common.plain import counted
from lucos.control.arguments.ve_files import vjobs_from
from lucos.control.calls import call
from lucos.control.context import Context, Permission
from lucos.control.image_checks import check_images, with_hardware, with_memory
from lucos.control.outdated_hosts import refuse_newer_settings
from lucos.control.queries.trackers import survey_of
from lucos.control.queries.vjobs import ANSWER_TIMEOUT_S, ask_queue, check_strategy
from lucos.control.table import operation
from lucos.environments.addresses.job_networks import AddressVjobs
from lucos.environments.machine_state import with_board
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.name_lookup import check_placeable, find_ve, unknown
from lucos.environments.sleepers import as_awake
from lucos.model import VirtualEnvironment, Vjob, VjobRow
from lucos.model.ve.vjob import INPUT_BYTES_MAX, PIECE_BYTES, VJOBS_MAX, meant_by
from lucos.model.vm.counted import count_text, total
from lucos.resources.schedulers.queue import CancelVjob, ListVjobs, SubmitVjob
from lucos.resources.schedulers.queue.survey import never_fits
from lucos.resources.schedulers.queue.vjob import ForgetVjob, PrioritizeVjob
from lucos.storage.jobfiles import JobFiles


@operation(requests.Queue, needs=Permission.LOOK, owners=rule())
async def queue(context: Context, _: requests.Queue) -> list[VjobRow]:
    return await ask_queue(context, ListVjobs)


@operation(requests.Submit, needs=Permission.OPERATE, owners=rule("files", growth.submit, vjobs=None))
async def submit(context: Context, request: requests.Submit) -> list[VjobRow]:
    asked = await vjobs_from(context, request)
    if any(vjob.priority > 0 for vjob in asked):
        context.require(Permission.GOVERN, "a priority above 0")
    if any(vjob.user != context.caller.owner for vjob in asked):
        context.require(Permission.GOVERN, "a job on the share of another user")
    if len(await ask_queue(context, ListVjobs)) + len(asked) > VJOBS_MAX:
        raise Refused(f"the queue is limited to {VJOBS_MAX} vjobs", hint="luc job ls lists the jobs")
    if not asked:
        return []
    vjobs = await _completed(context, asked)
    arrays: set[str] = set()
    survey = as_awake(await survey_of(context.agent))
    nodes = [snapshot.node for snapshot in survey.snapshots.values()]
    for vjob in vjobs:
        if find_ve(survey, vjob.name):
            hint = f"luc info {vjob.name} shows it; choose another --name"
            raise AlreadyExists(f"a VE called {vjob.name} exists already", hint=hint)
        if vjob.array and vjob.array in arrays:
            continue
        arrays.add(vjob.array)
        rules = dict.fromkeys(rule for vm in vjob.vms for rule in vm.constraints)
        check_placeable(survey, VirtualEnvironment(vjob.name, vjob.vms, tuple(rules)))
        bars = [bar for node in nodes if (bar := node.kept_terms.bar(vjob.name))]
        if bars and never_fits(vjob, nodes):
            text = f"{vjob.array or vjob.name} does not fit on the hosts that the rules of the cluster allow"
            raise Refused(f"{text}: {bars[0]}", hint="luc rules show lists them")
        if never_fits(vjob, nodes):
            memory_mib = sum(vm.memory_mib for vm in vjob.vms)
            counts = total(vm.counted for vm in vjob.vms).items()
            more = "".join(f" and {count_text(count, resource)}" for resource, count in counts)
            raise Refused(
                f"{vjob.array or vjob.name} is too large: {counted(len(vjob.vms), 'VM')} with "
                f"{vjob.cpu_pct:g} % of a core each and {memory_mib} MiB{more} in all cannot fit on "
                f"{counted(len(nodes), 'empty host')}",
                hint="luc host ls shows the hosts; cpu_pct under [job] says what each VM takes",
            )
    if any(vjob.network for vjob in vjobs):
        question = partial(AddressVjobs, vjobs=vjobs)
        answer = await call(context.agent, ENVIRONMENTS, question, ANSWER_TIMEOUT_S)
        vjobs = answer.vjobs
    limited = bool(context.caller.confined_to)
    order = partial(SubmitVjob, vjob=vjobs[0], more=vjobs[1:], by=context.caller.name, limited=limited)
    async with reusing_names(context, order(0)):
        context.begin_step()
        return await ask_queue(context, order)


async def _completed(context: Context, vjobs: Sequence[Vjob]) -> tuple[Vjob, ...]:
    """Fill in the jobs' memory, hardware, SMBIOS UUIDs, time and key. Raises if an image is missing."""
    asked = [vm for vjob in vjobs for vm in vjob.vms]
    await refuse_newer_settings(context.whole_agent, asked)
    await check_images(context.agent, asked)
    seed = secrets.randbits(64)
    sized = await with_memory(context.agent, asked)
    vms = (with_board(vm, seed) for vm in await with_hardware(context.agent, sized))
    return tuple(
        replace(
            vjob,
            vms=tuple(islice(vms, len(vjob.vms))),
            time_s=time.time(),
            key=secrets.token_hex(8) if vjob.command else "",
        )
        for vjob in vjobs
    )


@operation(requests.History, needs=Permission.LOOK, owners=rule("name"))
async def history(context: Context, request: requests.History) -> list[VjobRow]:
    rows = await ask_queue(context, partial(ListVjobs, ended=True))
    if not request.name:
        return rows
    if found := meant_by(request.name, rows):
        return found
    raise unknown("vjob", request.name, {row.array or row.name for row in rows})


@operation(requests.Cancel, needs=Permission.OPERATE, owners=rule(name=own_job))
async def cancel(context: Context, request: requests.Cancel) -> VjobRow:
    await _check_queued(context, request.name)
    context.begin_step()
    first, *more = await ask_queue(context, partial(CancelVjob, name=request.name, by=context.caller.name))
    return replace(first, why=f"and {len(more)} more of {first.array}") if more else first


@operation(requests.Prioritize, needs=Permission.GOVERN)
async def prioritize(context: Context, request: requests.Prioritize) -> list[VjobRow]:
    await _check_queued(context, request.name)
    context.begin_step()
    order = partial(PrioritizeVjob, name=request.name, priority=request.priority, by=context.caller.name)
    return await ask_queue(context, order)


@operation(requests.Purge, needs=Permission.OPERATE, owners=rule(name=own_job))
async def purge(context: Context, request: requests.Purge) -> list[VjobRow]:
    name = request.name
    if not all(row.ended for row in await history(context, requests.History(name))):
        raise Refused(f"{name} has not ended", hint=f"luc job cancel {name} ends it")
    context.begin_step()
    return await ask_queue(context, partial(ForgetVjob, name=name))


@operation(requests.Upload, needs=Permission.OPERATE, recorded=False, owners=rule("data file", growth.upload))
async def upload(context: Context, request: requests.Upload) -> str:
    check_strategy(
        context,
    )
    files, name = context.agent.services[JobFiles], request.file or secrets.token_hex(8)
    if request.file:
        await asyncio.to_thread(files.append, name, request.data, INPUT_BYTES_MAX)
    else:
        await asyncio.to_thread(files.put, name, io.BytesIO(request.data))
    return name


@operation(
    requests.Download, needs=Permission.OPERATE, recorded=False, owners=rule("offset", file=own_job_file)
)
async def download(context: Context, request: requests.Download) -> bytes:
    return await asyncio.to_thread(
        context.agent.services[JobFiles].read, request.file, request.offset, PIECE_BYTES
    )


async def _check_queued(context: Context, name: str) -> None:
    if all(row.ended for row in await history(context, requests.History(name))):
        raise UnknownObject(f"{name} has ended already", hint=f"luc job history {name} shows how")
