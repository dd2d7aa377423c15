"""Adopts running libvirt VMs as VEs, and releases them again, without stopping them.

An adopted VM keeps its libvirt name, definition, disks and networks.
"""

from __future__ import annotations

import re
import unicodedata
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors.ports import GiveBack
from lucos.common.errors import (
    AlreadyExists,
    InputError,
    LucError,
    OperationFailed,
    Refused,
    UnknownObject,
    Unreachable,
    from_wire,
)
from lucos.environments.context import TrackerContext
from lucos.environments.messages import AdoptVm, ReleaseVm, Surveyed
from lucos.environments.name_lookup import find_ve, instances_of, locations, unknown
from lucos.environments.records.ves import Gone, amend, create
from lucos.environments.waiting.obstacles import check_still
from lucos.environments.workflows.start import running
from lucos.model import (
    Adopted,
    Boot,
    Constraint,
    Outcome,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.names import NAME_MAX, VE_NAME_RULE, is_ve_name

RELEASE_TIMEOUT_S = 15.0


def ve_name(vm: str, asked: str = "") -> str:
    """Name the VE of a libvirt VM: `asked`, else the VM's name, converted to a valid VE name if needed.

    "Windows Server 2019" becomes windows-server-2019. Raises `InputError` if no valid name results.
    """
    if is_ve_name(name := asked or vm):
        return name
    plain = unicodedata.normalize("NFKD", vm).encode("ascii", "ignore").decode().lower()
    name = re.sub(r"[^a-z0-9]+", "-", plain).strip("-")[:NAME_MAX].strip("-")
    if asked or not name:
        what = f"{asked!r} is not a valid VE name" if asked else f"no VE name can be derived from {vm!r}"
        raise InputError(what, hint=f"--ve NAME gives it one: {VE_NAME_RULE}")
    return name


async def adopt(ctx: TrackerContext, request: AdoptVm) -> tuple[Outcome, ...]:
    """Adopt a VM. The record is written first, so the reconciler can finish if this host fails."""
    survey = await ctx.survey()
    known = _adopted(survey, request.vm, request.node)
    if known and known.id in (where := locations(survey)):
        return (Outcome(known.id, True, VmState.RUNNING, where[known.id]),)
    node, spec = _stranger(survey, request.vm, request.node)
    name = known.ve if known else ve_name(request.vm, request.ve)
    ve = _environment(name, node, spec)
    if not known:
        # A known VM has a record already: it or its host was off, and only libvirt has managed it since.
        hint = f"choose another name for the VE of {request.vm} with --ve NAME"
        if find_ve(survey, name):
            raise AlreadyExists(f"a VE called {name} exists already", hint=hint)
        if why := survey.snapshots[node].node.rules_refusal(name):
            raise Refused(f"{request.vm} cannot be adopted: {why}", hint="luc rules show lists the rules")
        await create(ctx.calls, replace(ve, owner=ctx.owner))
    async with ctx.lock(name, patience_s=inf):
        (spec,) = ve.vms
        boot = {spec.id: Boot(spec.id, node)}
        answers = await ctx.act(boot, {spec.id: node}, "taken over from libvirt", specs={spec.id: spec})
        answer = answers[spec.id]
        if answer is None:
            hint = f"the adoption continues when {node} answers; luc release {name} cancels it"
            raise Unreachable(f"{node} did not answer", hint=hint)
        if not answer.ok:
            if not known:
                with suppress(LucError):
                    await amend(ctx.calls, name, lambda _: None)
            raise from_wire(answer.kind, answer.error)
        await amend(
            ctx.calls, name, _started, f"{spec.id} was taken over, but ", "luc adopt continues from here"
        )
    return (Outcome(spec.id, True, VmState.RUNNING, node),)


def _started(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The record once the VM runs, also if its guest had powered off."""
    return replace(ve, state=VeState.RUNNING, off=()) if ve.state is VeState.STOPPED else running(ve)


async def release(ctx: TrackerContext, request: ReleaseVm) -> tuple[Outcome, ...]:
    """Release a VM. The record is deleted first, so that no host adopts the VM again."""
    survey = await ctx.survey()
    vm = _adopted(survey, request.vm, "")
    if vm is None:
        adopted = {spec.ve for spec in _specs(survey) if spec.adopted}
        if any(request.vm in (spec.id, spec.ve) for spec in _specs(survey)):
            raise Refused(f"{request.vm} was not adopted from libvirt", hint="luc stop ends it")
        raise unknown("VM that was adopted", request.vm, adopted)
    check_still(survey, vm.ve)
    node = locations(survey).get(vm.id, "")
    if not node and survey.silent:
        hint = "try again when luc host ls shows it alive"
        raise Unreachable(
            f"{vm.id} may run on {' or '.join(survey.silent)}, which does not answer", hint=hint
        )
    async with ctx.lock(vm.ve):
        with suppress(Gone):
            await amend(ctx.calls, vm.ve, lambda _: None, f"{vm.id}: ")
        if not node:
            return (Outcome(vm.id, True, VmState.READY),)
        answer = await ctx.ask_host(vm.id, node, partial(GiveBack, vm=vm.id), RELEASE_TIMEOUT_S)
        if not answer.ok:
            raise OperationFailed(f"{vm.id}: {answer.error}", hint=f"luc release {vm.id} tries again")
    return (Outcome(vm.id, True, "released", node),)


def _specs(survey: Surveyed) -> list[VmSpec]:
    """The specs of all VMs, from the records and from the hosts."""
    return [*(vm for ve in survey.ves for vm in ve.vms), *(i.spec for i in instances_of(survey).values())]


def _adopted(survey: Surveyed, name: str, node: str) -> VmSpec | None:
    """Find an adopted VM by its libvirt name, id or VE, on `node` if one is given."""
    for spec in _specs(survey):
        if spec.adopted and name in (spec.adopted.name, spec.id, spec.ve) and node in ("", *_pinned(spec)):
            return spec
    return None


def _pinned(spec: VmSpec) -> tuple[str, ...]:
    return tuple(node for rule in spec.constraints for node in rule.nodes)


def _stranger(survey: Surveyed, name: str, node: str) -> tuple[str, VmSpec]:
    """Find the unmanaged libvirt VM `name`; return its host and its spec."""
    if node and node not in survey.snapshots:
        raise unknown("node", node, survey.snapshots)
    here = {n: snapshot.strangers for n, snapshot in survey.snapshots.items() if node in ("", n)}
    found = [(n, vm.spec) for n, strangers in here.items() for vm in strangers if vm.spec.id == name]
    if len(found) > 1:
        nodes = [n for n, _ in found]
        raise InputError(f"{' and '.join(nodes)} each have a VM {name}", hint=f"--host {nodes[0]} names one")
    if not found:
        names = sorted({vm.spec.id for strangers in here.values() for vm in strangers})
        if not names:
            raise UnknownObject(
                f"libvirt has no VM {name}",
                hint="virsh list --all shows its VMs; those of LUC OS need no adoption",
            )
        raise unknown("VM of libvirt", name, names)
    return found[0]


def _environment(name: str, node: str, stranger: VmSpec) -> VirtualEnvironment:
    """Build a VE with only this VM. A VM that cannot migrate is fenced to its host."""
    vm = f"{name}.vm"
    adopted = stranger.adopted or Adopted(stranger.id)
    rules = (Constraint("fence", (vm,), (node,), label=adopted.stays),) if adopted.stays else ()
    spec = replace(stranger, id=vm, ve=name, constraints=rules, adopted=adopted)
    return VirtualEnvironment(name, (spec,), rules)
