"""Operations on rollouts."""

from __future__ import annotations

from lucos.api import requests
from lucos.api.rollouts import RolloutRow
from lucos.control.context import Context, Permission
from lucos.control.table import operation
from lucos.environments.name_lookup import unknown


@operation(requests.Rollouts, needs=Permission.LOOK)
async def rollouts(_context: Context, _request: requests.Rollouts) -> list[RolloutRow]:
    return []


@operation(requests.ShowRollout, needs=Permission.LOOK)
@operation(requests.PauseRollout, needs=Permission.GOVERN)
@operation(requests.ResumeRollout, needs=Permission.GOVERN)
@operation(requests.UndoRollout, needs=Permission.GOVERN)
@operation(requests.RemoveRollout, needs=Permission.GOVERN)
async def show_rollout(_context: Context, request: requests.Request[object]) -> RolloutRow:
    raise unknown("rollout", request.subject, ())
