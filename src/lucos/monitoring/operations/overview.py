"""Operations that supply the web UI with data."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lucos.api import requests
from lucos.api.overview import HostRows, LoadSeries, LucOverview, VmRows
from lucos.common.plain import listed
from lucos.control.context import Context, Permission
from lucos.control.queries.trackers import NAMED_MAX
from lucos.control.table import OwnerAccess, operation
from lucos.monitoring.overview.service import OverviewService

if TYPE_CHECKING:
    from lucos.monitoring.overview.answers import Answers


def _answers(context: Context) -> Answers:
    return context.whole_agent.services[OverviewService].answers(
        context.caller.confined_to, context.own_names
    )


@operation(requests.Overview, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def overview(context: Context, request: requests.Overview) -> LucOverview:
    return await _answers(context).overview(request)


@operation(requests.VmWindow, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def vm_window(context: Context, request: requests.VmWindow) -> VmRows:
    return await _answers(context).vms(request)


@operation(requests.HostWindow, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def host_window(context: Context, request: requests.HostWindow) -> HostRows:
    return await _answers(context).hosts(request)


@operation(requests.LoadHistory, needs=Permission.LOOK, owners=OwnerAccess.FILTERED)
async def load_history(context: Context, request: requests.LoadHistory) -> LoadSeries:
    series, lacking = await _answers(context).loads(request)
    if lacking:
        await context.warn("hosts", f"this history lacks the load of {listed(lacking, NAMED_MAX)}")
    return series
