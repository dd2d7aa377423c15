"""Finds the VE and the VMs that an edit is about."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.control.arguments.ve_files import drafted
from lucos.control.context import Context
from lucos.control.queries.trackers import documents_of
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve, resolve_target, ve_of
from lucos.environments.records.ves import VES, revision_of
from lucos.environments.vefile.recorded import staying
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.ve.edits import Edits
from lucos.model.ve.network import TCP, UDP, of_protocol
from lucos.sites.spans import files as spanning
from lucos.sites.spans.coordinator import span_of


class Subject(NamedTuple):
    ve: VirtualEnvironment
    vms: list[VmSpec]
    revision: str


async def subject_of(context: Context, target: str) -> Subject:
    ves = await documents_of(context.agent, VES, ve_of(target), exact=True)
    ves = ves or await documents_of(context.agent, VES)
    survey = Surveyed(0, {}, (), tuple([await whole_of(context, ve) for ve in ves]))
    ids = {*resolve_target(survey, target)}
    ve = find_ve(survey, ve_of(min(ids, default=target)))
    if ve is None or not (vms := [vm for vm in staying(ve) if vm.id in ids]):
        raise Refused(f"{target} is being removed", hint="luc events shows the progress")
    return Subject(ve, vms, revision_of(next(each for each in ves if each.name == ve.name)))


async def whole_of(context: Context, record: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with the VMs of all its sites, as this site knows them."""
    if not (record.is_part and (span := await span_of(context, record.name))):
        return record
    whole = replace(span.ve, sites=dict.fromkeys(span.members, ()))
    if span.pending:
        return replace(whole, settled=False)
    own = {vm.id: vm for vm in record.vms}
    foreign = (entry for entry in whole.published if entry.address and own.keys().isdisjoint(entry.vms))
    ports = (*record.published, *foreign)
    return replace(
        whole,
        vms=tuple(own.get(vm.id, vm) for vm in whole.vms if vm.id in own or vm.id not in span.deleted),
        source=record.source,
        reliability=record.reliability,
        network=whole.network and record.network and replace(record.network, fixed=whole.network.fixed),
        publish=of_protocol(ports, TCP),
        publish_udp=of_protocol(ports, UDP),
    )


async def is_same_everywhere(context: Context, whole: VirtualEnvironment) -> bool:
    """Whether all parts are as this site knows them."""
    same = await drafted(context, whole, (), Edits())
    try:
        proposal = await spanning.plan(context, same.ve, keep_stopped=True)
    except Refused:  # such as the loss of a protected VM's disk
        return False
    return all(change.field == "file" for change in proposal.diff)
