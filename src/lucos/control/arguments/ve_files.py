"""Builds validated VEs and batch jobs from the VE files or records that clients send."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import REGISTRY, RegistryPut
from lucos.api import requests
from lucos.api.protocol import REQUEST_BYTES_MAX
from lucos.common.errors import InputError, LucError, Refused, RegistryFailed
from lucos.common.thread_pool import ThreadPool
from lucos.control.calls import call, explained
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.environments.cluster_rules.change import first_rules
from lucos.environments.cluster_rules.followers import follows, names_of, rebound
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.own_rules import own_rules
from lucos.environments.validation import checked_ve, checked_vjob
from lucos.environments.vefile.edit import Draft, edited
from lucos.environments.vefile.options import ReadOptions, reading_of
from lucos.environments.vefile.reader import parse_fleet, parse_ve, parse_vjobs
from lucos.environments.vefile.recorded import recorded_file
from lucos.environments.vefile.writer import Rows, Table, toml_of
from lucos.model import Constraint, VirtualEnvironment, Vjob, VmSpec
from lucos.model.rules.script import ClusterRules
from lucos.model.ve.edits import Edits
from lucos.model.ve.fleet import Fleet, Rollout
from lucos.model.ve.network import TCP, UDP
from lucos.model.vefile import VeFile
from lucos.model.vm.fields import WITH_OPTION
from lucos.registry.client import TIMEOUT_S

T = TypeVar("T")
# Parsing can take seconds. That would stall gossip on the event loop, and disk calls in its thread pool.
_PARSER = ThreadPool(1, "ve-files")
_HOST_SETS = re.compile(r"\$(site\.|ALL_NODES)", re.IGNORECASE)


class _Diagnostics(NamedTuple):
    """Collects the notes and warnings of `ReadOptions` for all files of a request."""

    notes: list[str]
    warnings: list[str]

    def reading(self, file: VeFile, names: dict[str, Any]) -> ReadOptions:
        return replace(reading_of(file, names), notes=self.notes, warnings=self.warnings)


async def ve_from(
    context: Context,
    record: VirtualEnvironment | None,
    file: VeFile | None,
    *,
    warn: bool = True,
    dry_run: bool = False,
) -> VirtualEnvironment:
    """Build a request's VE from exactly one of `record` and `file`."""
    names, first = await _names_for(context, [file] if file else [])

    def read(diagnostics: _Diagnostics) -> VirtualEnvironment:
        if file and not record:
            reading = diagnostics.reading(file, names) if warn else reading_of(file, names)
            return _allowed(context, parse_ve(file.text, file=file.name, reading=reading))
        if record and not file:
            return _allowed(context, checked_ve(record))
        raise InputError("the request must describe its VMs exactly once", hint="send a VE file as `file`")

    ve = await _off_loop(context, read)
    if first and not dry_run:
        await _record(context, first, ve)
    return ve


async def drafted(context: Context, record: VirtualEnvironment, vms: Sequence[VmSpec], edits: Edits) -> Draft:
    def edit(_diagnostics: _Diagnostics) -> Draft:
        draft = edited(record, vms, edits)
        _check_size(draft.ve)
        return draft

    return await _off_loop(context, edit)


async def file_of(context: Context, record: VirtualEnvironment) -> VeFile:
    return await _off_loop(context, lambda _: recorded_file(record))


async def fleet_from(context: Context, record: Fleet | None, file: VeFile | None, count: int) -> Fleet:
    """Like `ve_from`, for a fleet. `count` overrides the VM counts in the file."""
    if record or not file:
        ve = await ve_from(context, record.ve if record else None, file)
        return Fleet(ve, record.rollout if record else Rollout())
    names, first = await _names_for(context, [file])

    def read(diagnostics: _Diagnostics) -> Fleet:
        fleet = parse_fleet(file.text, file=file.name, reading=diagnostics.reading(file, names), count=count)
        return replace(fleet, ve=_allowed(context, fleet.ve))

    fleet = await _off_loop(context, read)
    if first:
        await _record(context, first, fleet.ve)
    return fleet


async def vjobs_from(context: Context, request: requests.Submit) -> list[Vjob]:
    names, _ = await _names_for(context, (job.file for job in request.files))

    def read(diagnostics: _Diagnostics) -> list[Vjob]:
        vjobs = [*map(checked_vjob, request.vjobs)]
        available_bytes = REQUEST_BYTES_MAX
        for job in request.files:
            more = _vjobs_of(job, diagnostics.reading(job.file, names))
            available_bytes = _bytes_left_after(
                "the batch jobs", (vm for each in more for vm in each.vms), available_bytes
            )
            vjobs += more
        for vjob in vjobs:
            _check_reach(context, {rule: None for vm in vjob.vms for rule in vm.constraints}, vjob.vms)
        return [replace(vjob, user=vjob.user or context.caller.owner) for vjob in vjobs]

    return await _off_loop(context, read)


async def _names_for(context: Context, files: Iterable[VeFile]) -> tuple[dict[str, Any], ClusterRules | None]:
    """The cluster rules' variables if a file may use them, and the initial rules if none are stored yet."""
    texts = [file.text for file in files if "$" in file.text and "plasma" in file.text]
    if texts and (found := await documents_of(context.agent, CLUSTER_RULES)):
        return names_of(found[0]), None
    if not any(map(_HOST_SETS.search, texts)):
        return {}, None
    first = first_rules(await survey_of(context.agent))
    return names_of(first), first


async def _record(context: Context, first: ClusterRules, ve: VirtualEnvironment) -> None:
    """Store the initial cluster rules if the VE follows host sets: new hosts only enter stored sets."""
    if not follows(ve):
        return
    put = partial(RegistryPut, key=CLUSTER_RULES.prefix, value=msgspec.json.encode(first), expected_version=0)
    reply = await call(context.agent, REGISTRY, put, TIMEOUT_S)
    if not reply.ok:
        found = await documents_of(context.agent, CLUSTER_RULES)
        if not found:
            raise await explained(context.agent, RegistryFailed(reply.error))
        if rebound(ve, names_of(found[0])) is not ve:
            raise Refused(f"the rules of the cluster changed while {ve.name} was read", hint="try again")


def _vjobs_of(job: requests.JobFile, reading: ReadOptions) -> list[Vjob]:
    vjobs = parse_vjobs(job.file.text, file=job.file.name, name=job.name, only=job.only, reading=reading)
    if reading.inputs and not job.input:
        raise InputError("its input was not sent", file=job.file.name, hint="upload it first")
    given = {"priority": job.priority, "duration_s": job.duration_s, "deadline_s": job.deadline_s}
    diagnostics = {field: value for field, value in given.items() if value is not None}
    command = vjobs[0].command and replace(vjobs[0].command, input=job.input)
    return [replace(vjob, command=command, user=job.user, **diagnostics) for vjob in vjobs]


async def launched(context: Context, request: requests.Launch) -> VirtualEnvironment:
    """Build the VE for `luc launch`, by generating and parsing a VE file."""
    if request.cpu is None:
        request = replace(request, cpu=1)
        with suppress(LucError):  # the checks of the VE report a missing image
            request = replace(
                request, cpu=int((await context.agent.check_image(request.image)).get("cpu", 1))
            )
    text = _file_of(request, uplink=context.uplink)

    def no_key(name: object) -> str:
        raise InputError(f"{str(name)[:40]!r} is not a public key", hint="take that line out of ~/.ssh")

    def read(diagnostics: _Diagnostics) -> VirtualEnvironment:
        return parse_ve(text, reading=ReadOptions(no_key, warnings=diagnostics.warnings))

    try:
        return await _off_loop(context, read)
    except InputError as error:  # line numbers of a generated file would not help
        raise InputError(re.sub(r"^\d+:\d+: ", "", error.message), hint=error.hint) from None


def _file_of(request: requests.Launch, *, uplink: bool) -> str:
    name = request.name
    vm: Rows = {"name": name, "cpu": request.cpu, "memory_mib": request.memory_mib}
    vm |= {"disk_gib": request.disk_gib or None, "lan": request.lan or None, "pool": request.pool or None}
    vm |= {f"devices.{kind}": count or None for kind, count in (request.devices or {}).items()}
    vm |= {key: getattr(request, key) or None for key in WITH_OPTION}
    ve: Rows = {"name": name, "image": request.image, "tags": list(request.tags) or None}
    tables: list[Table] = [("[ve]", ve), ("[[vm]]", vm)]
    if request.publish or not request.lan:
        tables.append(("[network]", {"uplink": uplink}))
    if request.ipv6 and not request.publish:
        raise InputError("--ipv6 is for published ports, and there is none", hint="add --publish 443")
    tables += [("[[publish]]", _published(text, name, request.ipv6)) for text in request.publish]
    if request.restart:
        tables.append(("[reliability]", {"restart": request.restart}))
    if request.ssh_keys:
        tables.append(("[cloud-init]", {"ssh_keys": list(request.ssh_keys)}))
    return toml_of(tables)


def _published(text: str, vm: str, ipv6: bool) -> Rows:
    ports, slash, protocol = text.lower().partition("/")
    port, colon, at = ports.partition(":")
    if not _is_port(port) or (colon and not _is_port(at)) or (slash and protocol not in (TCP, UDP)):
        raise InputError(f"--publish: {text!r} is not a port", hint="write 443, 443:8443 or 53/udp")
    rows: Rows = {"port": int(port), "to": f"{vm}:{at or port}"}
    return rows | {"protocol": UDP if protocol == UDP else None, "ipv6": ipv6 or None}


def _is_port(text: str) -> bool:
    return text.isdecimal() and len(text) < 10 and 0 < int(text) < 65536


async def _off_loop(context: Context, read: Callable[[_Diagnostics], T]) -> T:
    """Run `read` in the parser's thread, and pass on its warnings."""
    diagnostics = _Diagnostics([], [])
    found = await asyncio.get_running_loop().run_in_executor(_PARSER, read, diagnostics)
    for note in diagnostics.notes:
        await context.warn("rules", f"{note}; --rules-for-all has it bind them")
    for warning in diagnostics.warnings:
        await context.warn("file", warning)
    return found


def _allowed(context: Context, ve: VirtualEnvironment) -> VirtualEnvironment:
    _check_size(ve)
    _check_reach(context, ve.constraints, ve.vms)
    return ve


def _check_size(ve: VirtualEnvironment) -> None:
    """Default values do not count: the registry compresses them, and each host gets only its own VMs."""
    defaults_bytes = len(ve.vms) * len(msgspec.json.encode(VmSpec("", "", "")))
    _bytes_left_after(ve.name, ve.vms, REQUEST_BYTES_MAX + defaults_bytes)


def _bytes_left_after(what: str, vms: Iterable[VmSpec], available_bytes: int) -> int:
    """Subtract the VMs' encoded size from the request size limit. Raises `InputError` if it is exceeded.

    Counts VM by VM: each VM carries its rules, so a short file can expand to gigabytes.
    """
    for vm in vms:
        if (available_bytes := available_bytes - len(msgspec.json.encode(vm))) < 0:
            limit = f"more than the {REQUEST_BYTES_MAX >> 20} MiB that an agent takes"
            hint = "describe the VMs in several VEs, or with fewer rules"
            raise InputError(f"too large: the VMs of {what} and their rules have {limit}", hint=hint)
    return available_bytes


def _check_reach(context: Context, rules: Iterable[Constraint], vms: Iterable[VmSpec]) -> None:
    """Only admins may set rules that constrain the VMs of other VEs."""
    if Permission.GOVERN in context.caller.permissions:
        return
    ids = [vm.id for vm in vms]
    for rule in rules:
        if own_rules([rule], ids, []) != [rule]:
            why = f"{rule} binds the VMs of all VEs, and {context.caller.name} lacks the admin role"
            raise Refused(why, hint="leave --rules-for-all out")
