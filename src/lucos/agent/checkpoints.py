"""API operations on checkpoints."""

from __future__ import annotations

from functools import partial

from lucos.actors.ports import Checkpoint
from lucos.agent.asking import Emit, documents_of, lineages_of
from lucos.agent.operations import Operations
from lucos.api import requests
from lucos.api.answers import CheckpointRow, Outcome
from lucos.environments.checkpoints import PREFIX, choose, locate
from lucos.environments.messages import CheckpointVe, RemoveCheckpoint, RestoreVe
from lucos.environments.survey import find_ve, locations, resolve_target, unknown, ve_of
from lucos.errors import Refused, UnknownObject
from lucos.model import VeCheckpoint
from lucos.resources.orders import SILENCE_S


class CheckpointOperations(Operations):
    async def checkpoint(self, request: requests.Checkpoint, emit: Emit) -> list[Outcome]:
        """Checkpoint the disk of one VM, or all VMs of a VE at one instant."""
        target, note, memory = request.target, request.note, request.memory
        survey = await self._survey(ve_of(target))
        where = locations(survey)
        vms = resolve_target(survey, target)
        if find_ve(survey, target) is not None:
            question = partial(CheckpointVe, ve=target, note=note, memory=memory)
            return await self._managed(emit, question, {target, *vms})
        if memory:
            raise Refused("--memory needs a VE, not a VM", hint=f"luc checkpoint {ve_of(target)} --memory")

        return await self._each(emit, vms, where, partial(Checkpoint, note=note), SILENCE_S)

    async def checkpoints(self, request: requests.Checkpoints) -> list[CheckpointRow]:
        found = await self._found(request.ve)
        lineages = await lineages_of(self._agent) if found else {}
        return [
            CheckpointRow(c.ve.name, c.number, c.time_s, c.note, locate(c, lineages), c.memory) for c in found
        ]

    async def forget(self, request: requests.Forget, emit: Emit) -> None:
        ve = request.ve
        await self._found(ve)
        question = partial(RemoveCheckpoint, ve=ve, number=request.checkpoint)
        await self._managed(emit, question, {ve})

    async def restore(self, request: requests.Restore, emit: Emit) -> list[Outcome]:
        """End the VMs of a VE and start them from a checkpoint."""
        ve = request.ve
        chosen = choose(await self._found(ve), ve, request.checkpoint)
        await self._check_name(ve)
        lineages = await lineages_of(self._agent)
        for name, image in locate(chosen, lineages).items():
            try:
                if not (name in lineages and lineages[name].busy):  # else its image may get that name yet
                    await self._agent.check_image(image)
            except UnknownObject as error:
                why = f"checkpoint {chosen.number} of {ve} is not whole any more: {error.message}"
                raise Refused(why, hint=f"luc checkpoints {ve} shows the others") from None
        question = partial(RestoreVe, ve=ve, number=chosen.number)
        return await self._placed(emit, question, {ve, *chosen.disks})

    async def _found(self, ve: str) -> list[VeCheckpoint]:
        """The VE's checkpoints. Raises `UnknownObject` if it has none and does not exist."""
        found = await documents_of(self._agent, PREFIX, VeCheckpoint)
        counted = [checkpoint for checkpoint in found if not checkpoint.void]
        mine = [checkpoint for checkpoint in counted if ve in ("", checkpoint.ve.name)]
        if ve and not mine:
            survey = await self._survey()
            if find_ve(survey, ve) is None:
                raise unknown("VE", ve, {each.name for each in (*survey.ves, *(c.ve for c in counted))})
        return mine
