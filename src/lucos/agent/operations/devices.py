"""The operations of `luc device`."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.requests.nodes import DeviceRow
from lucos.common.errors import InputError, Refused, UnknownObject
from lucos.common.plain import listed
from lucos.control.agent import AgentContext
from lucos.control.context import Context, Permission
from lucos.control.power_states import sleeping_hosts
from lucos.control.queries.trackers import documents_of
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown
from lucos.environments.records.ves import VES
from lucos.hosts.devices import DEVICES, AskDevices, DevicesFound
from lucos.hosts.fan_out import ask_hosts, checked, selected_hosts
from lucos.hypervisors.devices.classes import is_selected
from lucos.power.workflow import woken_hosts

_LIST_S, _CHANGE_S = 20.0, 180.0
Answers = Mapping[str, DevicesFound]


@operation(requests.Devices, needs=Permission.LOOK)
async def devices(context: Context, request: requests.Devices) -> list[DeviceRow]:
    answers = await _ask(context.agent, await selected_hosts(context.agent, request.hosts), AskDevices(0))
    if silent := [host for host, answer in answers.items() if answer.error]:
        why = "asleep" if {*silent} <= await sleeping_hosts(context.agent) else answers[silent[0]].error
        await context.warn("", f"the devices of {listed(silent, 5)} are unknown: {why}")
    return _rows(answers, request.name)


@operation(requests.AddDevices, needs=Permission.GOVERN, always_audited=True)
async def add_devices(context: Context, request: requests.AddDevices) -> list[DeviceRow]:
    return _rows(await _change(context, request, AskDevices(0, add=request)), request.name)


@operation(requests.RemoveDevices, needs=Permission.GOVERN, always_audited=True)
async def remove_devices(context: Context, request: requests.RemoveDevices) -> None:
    agent, name = context.agent, request.name
    if not (request.hosts or request.devices):
        vms = (vm for ve in await documents_of(agent, VES) for vm in ve.vms)
        if users := [vm.id for vm in vms if name in dict(vm.devices or ())]:
            hint = "take it out of their devices first; --host removes one host's devices"
            raise Refused(f"the class {name} is used by {listed(users, 3)}", hint=hint)
    if not _rows(await _change(context, request, AskDevices(0, remove=request))):
        raise UnknownObject(f"no device is in the class {name}", hint="luc device ls shows the classes")


async def _change(
    context: Context, request: requests.AddDevices | requests.RemoveDevices, question: AskDevices
) -> Answers:
    agent, hosts = context.agent, await woken_hosts(context, request.hosts, "a device class changes")
    for name in request.devices if hosts[1:] and not request.hosts else ():
        if not re.fullmatch(r"\w{4}:\w{4}", name):
            raise InputError(f"{name} may be another device on each host", hint="add --host, or name a model")
    hint = "no host was changed, and --host selects hosts" if hosts[1:] else ""
    rows = _rows(checked(await _ask(agent, hosts, replace(question, dry_run=True)), hint))
    for name in request.devices:
        if not any(is_selected(row, [name]) for row in rows):
            among = f" was added to {request.name}" if question.remove else ""
            raise UnknownObject(f"no device {name}{among} on {listed(hosts, 3)}", hint="luc device ls --all")
    return checked(await _ask(agent, hosts, question), "repeat the command to finish the change")


async def _ask(agent: AgentContext, hosts: Collection[str], question: AskDevices) -> Answers:
    timeout_s = _CHANGE_S if question.add or question.remove else _LIST_S
    return await ask_hosts(agent, hosts, DEVICES, lambda call: replace(question, call_id=call), timeout_s)


def _rows(answers: Answers, name: str = "") -> list[DeviceRow]:
    rows = [replace(row, host=host) for host, answer in answers.items() for row in answer.rows]
    is_complete = not any(answer.error for answer in answers.values())
    if name and is_complete and name not in (names := {row.device_class for row in rows} - {""}):
        raise unknown("device class", name, sorted(names))
    return [row for row in rows if name in ("", row.device_class)]
