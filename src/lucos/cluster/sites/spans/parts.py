"""Changes which VMs this site's part owns. Both functions are idempotent."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lucos.actors import Message
from lucos.agent.context import AgentContext
from lucos.common.errors import from_wire
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, Managed
from lucos.environments.workflows.parts import AddVm, DropVm
from lucos.model import VmSpec


async def add_vm(agent: AgentContext, spec: VmSpec, *, running: bool) -> None:
    await ask_tracker(agent, partial(AddVm, spec=spec, running=running))


async def drop_vm(agent: AgentContext, vm: str) -> None:
    await ask_tracker(agent, partial(DropVm, vm=vm))


async def ask_tracker(agent: AgentContext, question: Callable[[int], Message]) -> None:
    answer = await agent.runtime.ask(ENVIRONMENTS, question, ACTION_TIMEOUT_S)
    assert isinstance(answer, Managed)
    if answer.error:
        raise from_wire(answer.kind, answer.error, answer.hint)
