"""The controllers that the daemon and the simulator share."""

from __future__ import annotations

from collections.abc import Callable

from lucos.agent.operations.rules import enforce_script
from lucos.agent.web.service import DeviceGranter, UsageMeter
from lucos.agent.web.site_gateway import SiteGateway
from lucos.backups.control.runner import BackupRunner
from lucos.cluster.renewal.renewer import Renewer
from lucos.compat.older_hosts import UpgradeTracker
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.service import DirectoryWatcher
from lucos.monitoring.alerts.alerter import Alerter
from lucos.power.saving.controller import PowerSaver
from lucos.power.upkeep_waker import UpkeepWaker
from lucos.sites.copies.controller import SiteCopies
from lucos.sites.exchange import SiteExchange
from lucos.sites.handover.controller import SiteHandover
from lucos.sites.shared.controller import SettingsSync
from lucos.sites.spans.lost_parts import LostParts


def cluster_controllers(
    agent: AgentComponents, backups: BackupRunner, serves_web: Callable[[], bool]
) -> list[Controller]:
    """In start order. The daemon adds the controllers that need a real host's devices and services."""
    return [
        Alerter(agent),
        UsageMeter(agent, lambda: serves_web() or agent.sites.federated),
        DeviceGranter(agent),
        backups,
        agent.services[Renewer],
        UpgradeTracker(agent),
        UpkeepWaker(agent),
        SiteGateway(agent),
        SiteCopies(agent),
        DirectoryWatcher(agent, agent.sites),
        SiteExchange(agent, agent.sites),
        SettingsSync(agent, enforce_script),
        SiteHandover(agent),
        LostParts(agent),
        PowerSaver(agent),
    ]
