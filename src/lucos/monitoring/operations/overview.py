"""Operations that supply the web UI with data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lucos.access.owners.ledger import accounts_named
from lucos.api import requests
from lucos.api.overview import HostRows, LoadSeries, LucOverview, VmRows
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import NAMED_MAX
from lucos.control.table import OwnerAccess, operation
from lucos.monitoring.overview.service import OverviewService

if TYPE_CHECKING:
    from lucos.monitoring.overview.answers import Answers


async def answers_for(context: Context, *, all_sites: bool = False) -> Answers:
    owner, names = context.caller.confined_to, context.own_names
    accounts = await accounts_named(context.agent, names) if owner and all_sites else []
    return context.whole_agent.services[OverviewService].answers(
        owner, names, ((each.owner, each.since_s) for each in accounts)
    )


@operation(requests.Overview, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def overview(context: Context, request: requests.Overview) -> LucOverview:
    answers = await answers_for(context, all_sites=request.all_sites)
    return await answers.overview(request)


@operation(requests.VmWindow, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def vm_window(context: Context, request: requests.VmWindow) -> VmRows:
    answers = await answers_for(context, all_sites=request.all_sites)
    return await answers.vms(request)


@operation(requests.HostWindow, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def host_window(context: Context, request: requests.HostWindow) -> HostRows:
    answers = await answers_for(context, all_sites=request.all_sites)
    return await answers.hosts(request)


@operation(requests.LoadHistory, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def load_history(context: Context, request: requests.LoadHistory) -> LoadSeries:
    answers = await answers_for(context)
    series, lacking = await answers.loads(request)
    if lacking:
        await context.warn("hosts", f"this history lacks the load of {listed(lacking, NAMED_MAX)}")
    return series
