"""Operations for guest access: commands, workloads, consoles and connections."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.owners.rules import rule, while_owned
from lucos.access.owners.scope import Scope
from lucos.actors.ports import SetWorkload
from lucos.agent.guests.console import serve_line
from lucos.agent.guests.port_forward import SILENCE_S, Called, call_from
from lucos.api import requests
from lucos.api.answers import GuestRan, Login, Outcome
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.common.jsonlines import OPENED
from lucos.common.streams import closed_on_error, pump
from lucos.control.arguments.selection import selected
from lucos.control.context import Context, Permission
from lucos.control.guest_commands import run_in_guests
from lucos.control.orders import locate, order_vm, with_progress
from lucos.control.queries.listings import address_of
from lucos.control.queries.trackers import survey_of
from lucos.control.table import operation
from lucos.environments.name_lookup import (
    find_ve,
    locations,
    resolve_vm,
    ve_of,
)
from lucos.environments.vefile.identity import public_host_keys
from lucos.hypervisors.ssh_host_keys import host_key
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.vm.workload import check_workload

RETRY_S = 0.5
LOADS_AT_ONCE = 8


@operation(
    requests.Exec,
    needs=Permission.OPERATE,
    interruptible=True,
    recorded=False,
    owners=rule("line timeout_s parallel data binary shell piece tags", target=Scope.spelling, vms=Scope.vms),
)
async def execute(context: Context, request: requests.Exec) -> list[GuestRan]:
    if request.tags:
        ves = await selected(context, request.target, request.tags)
        request = replace(request, vms=tuple(vm.id for ve in ves for vm in ve.vms if vm.id not in ve.off))
        if not request.vms:
            raise UnknownObject("no VM of the selected VEs runs", hint="luc ps -a lists stopped VMs, too")
    return await run_in_guests(context.agent, request, context.progress)


@operation(
    requests.Load,
    needs=Permission.OPERATE,
    interruptible=True,
    recorded=False,
    owners=rule("workload wait_s", vm=Scope.vm),
)
async def load(context: Context, request: requests.Load) -> Outcome:
    workload, wait_s = request.workload, request.wait_s
    check_workload(workload)
    deadline_s = time.monotonic() + wait_s
    announced = False
    while True:
        spec, node = await locate(context, request.vm)
        try:
            order = partial(SetWorkload, workload=workload, by=context.caller.name)
            node, _ = await order_vm(context, spec.id, node, order, 30.0)
            return Outcome(spec.id, True, "running", node)
        except Unreachable:
            if time.monotonic() >= deadline_s:
                raise
        if not announced:
            text = f"{spec.id} does not answer yet: waiting until it has started, {wait_s:.0f} s at most"
            await context.emit(Event(time.time(), node, EventKind.VM_STARTING, spec.id, text))
            announced = True
        await asyncio.sleep(RETRY_S)


@operation(
    requests.Workload,
    needs=Permission.OPERATE,
    interruptible=True,
    recorded=False,
    owners=rule("workload wait_s", target=Scope.target),
)
async def set_workloads(context: Context, request: requests.Workload) -> list[Outcome]:
    check_workload(request.workload)
    target, where = request.target, locations(await survey_of(context.agent))
    vms = [vm for vm in where if ve_of(vm) == target] or [vm for vm in where if where[vm] == target]
    if not vms:  # a single VM, or an unknown name, which `load` reports
        return [await load(context, requests.Load(target, request.workload, request.wait_s))]
    turn = asyncio.Semaphore(LOADS_AT_ONCE)

    async def one(vm: str) -> Outcome:
        async with turn:
            try:
                return await load(context, requests.Load(vm, request.workload, request.wait_s))
            except LucError as error:
                return Outcome(vm, False, node=where[vm], error=error.message)

    return list(await with_progress(context, asyncio.gather(*map(one, sorted(vms))), set()))


@operation(
    requests.Console, needs=Permission.OPERATE, recorded=False, owners=rule(work=while_owned, vm=Scope.vm)
)
@operation(
    requests.Screen, needs=Permission.OPERATE, recorded=False, owners=rule(work=while_owned, vm=Scope.vm)
)
async def console(context: Context, request: requests.Console | requests.Screen) -> None:
    spec, node = await locate(context, request.vm)
    await serve_line(context.agent, request.op, spec.id, node, context.stream)


@operation(
    requests.Connect, needs=Permission.OPERATE, recorded=False, owners=rule("port", while_owned, vm=Scope.vm)
)
async def connect(context: Context, request: requests.Connect) -> None:
    vm = await call_from(context.agent, *await _called(context, request))
    async with closed_on_error(vm):
        await context.stream.write(OPENED)
    with suppress(LucError):  # the raw stream cannot carry an error message
        await pump(context.stream, vm, SILENCE_S)


async def _called(context: Context, request: requests.Connect) -> tuple[str, Called]:
    """The VM's host, and the description of the connection for that host."""
    spec, node = await locate(context, request.vm)
    full, link = spec.id, spec.interface
    if link is None:
        hint = f"[network] in its VE file gives it one when it first starts; luc console {full} needs none"
        if address := address_of(spec):
            hint = f"it is on a LAN, at {address}: type ssh {address}"
        raise Refused(f"{full} is not on a VE network", hint=hint)
    return node, Called(full, link, request.port)


@operation(requests.Login, needs=Permission.OPERATE, recorded=False, owners=rule(vm=Scope.vm))
async def login(context: Context, request: requests.Login) -> Login:
    survey = await survey_of(context.agent)
    vm = resolve_vm(survey, request.vm)
    # Only the record has the cloud-init settings; hosts do not report them.
    ve = find_ve(survey, vm.partition(".")[0])
    cloud_init = next((spec.cloud_init for spec in ve.vms if spec.id == vm), None) if ve else None
    if cloud_init is None:
        return Login(vm)
    seed, other_keys = cloud_init.host_seed, public_host_keys(cloud_init.user_data)
    if not seed or other_keys is None:
        return Login(vm, cloud_init.user)
    return Login(vm, cloud_init.user, host_key(seed, cloud_init.identity or vm).public, other_keys)
