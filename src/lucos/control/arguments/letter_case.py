"""Corrects the letter case of the names in a request."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from lucos.api.requests import Request
from lucos.control.context import Context
from lucos.control.queries.trackers import documents_of, survey_of
from lucos.control.queries.vjobs import vjobs_of
from lucos.environments.name_lookup import (
    known_vms,
)
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.model.names import spelled

T = TypeVar("T")
_NAMES = {"name", "node", "target", "ve", "vm"}


async def respelled(context: Context, request: Request[T]) -> Request[T]:
    """The request with the letter case of its names corrected."""
    if not (fields := _NAMES & set(request.__struct_fields__)):
        return request
    survey = await survey_of(context.agent)
    hosts = (*survey.members, *context.agent.members())
    ids = known_vms(survey)
    known = {
        *(each.ve.name for each in await documents_of(context.agent, CHECKPOINTS)),
        *(ve.name for ve in survey.ves),
        *await vjobs_of(context),
        *(name for member in hosts for name in (member.node, f"@{member.node}")),
        *ids,
        *(vm.partition(".")[2] for vm in ids),
    }
    found = {}
    for field in fields:
        name = getattr(request, field)
        if isinstance(name, str) and name not in known:
            # A removed host is not in `known`, but host names are always in lower case.
            found[field] = spelled(name, known) or (name.lower() if field == "node" else name)
    return msgspec.structs.replace(request, **found)
