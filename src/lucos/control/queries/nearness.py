"""Queries the host that evaluates a VE's `near` rule."""

from __future__ import annotations

from functools import partial

from lucos.actors import address
from lucos.common.errors import Refused, Unreachable
from lucos.control.agent import AgentContext
from lucos.control.calls import call
from lucos.control.queries.trackers import documents_of
from lucos.environments.name_lookup import unknown, ve_of
from lucos.environments.near.messages import ExplainNear
from lucos.environments.records.ves import VES
from lucos.model.ve.nearness import Nearness, NearVm
from lucos.networks.traffic import NEAR
from lucos.overlay.messages import MEMBERSHIP, Lookup
from lucos.registry.client import TIMEOUT_S


async def follower_of(agent: AgentContext, ve: str) -> str:
    found = await call(agent, MEMBERSHIP, partial(Lookup, key=ve), TIMEOUT_S)
    return found.holders[0].node if found.holders else agent.node


async def nearness_of(agent: AgentContext, name: str) -> Nearness:
    """The status of a VE's `near` rule. `name` is the VE or one of its VMs."""
    ves = {ve.name: ve for ve in await documents_of(agent, VES)}
    if (ve := ves.get(ve_of(name))) is None:
        raise unknown("VE", name, ves)
    if not (ruled := [vm for vm in ve.vms if vm.near_to]):
        hint = 'write near = "users" in a [[vm]] of its file, and run luc apply'
        raise Refused(f"no VM of {ve.name} has the rule near", hint=hint)
    node = await follower_of(agent, ve.name)
    try:
        answer = await call(agent, address(node, NEAR), partial(ExplainNear, ve=ve.name), TIMEOUT_S)
    except Unreachable:
        why = f"{node} decides for {ve.name}, and does not answer"
        raise Unreachable(why, hint=f"luc info @{node} shows it") from None
    waiting = (NearVm(vm.id, vm.near_to, "", "", f"{node} has yet to read the rule") for vm in ruled)
    return answer.nearness or Nearness(ve.name, node, tuple(waiting), ())
