"""Relief for a full site, by the VMs whose file says `overflow`.

1. A host whose overload DVMS cannot resolve first wakes the sleeping hosts of its site.
2. If the overload lasts, one VM goes to the nearest site that has capacity and keeps its safeguards.
3. A transfer starts only when the overload has lasted half as long as the transfer will take.
4. The other site records the VM's `Home`, and sends the VM back when that has had capacity for `calm_s`.
5. `calm_s` doubles each time that a VM overflows soon after its return.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from lucos.common.backoff import Backoff
from lucos.common.clock import now_s, unix_s
from lucos.common.errors import Busy, LucError
from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import MigrateToSite
from lucos.environments.records.spans import SPANS
from lucos.environments.sleepers import as_awake
from lucos.model import Instance, Outcome, Resources, VmState
from lucos.model.migration_cost import move_cost
from lucos.model.ve.span import Home
from lucos.resources.load.demand import IDLE_CPU_PCT
from lucos.resources.messages import Snapshot
from lucos.resources.repair_problem import holding
from lucos.sites.handover.admission import check_offer, objection, offer_for, own_snapshot, wake
from lucos.sites.handover.automatic import bandwidth_mibps, round_trips_s

POLL_S, PATIENCE_S = 10.0, 60.0
"""A peak of load that ends within `PATIENCE_S` sends no VM over the WAN."""
TRANSFER_FACTOR = 2.0
VMS_TRIED_MAX = 8
RETRY = Backoff(30.0, 600.0)
BANDWIDTH_KEPT_S = 3600.0
HOME_POLL_S = 60.0
CALM = Backoff(600.0, 4 * 3600.0)

Migrate = Callable[[MigrateToSite], Awaitable[Outcome]]

log = logging.getLogger("lucos.sites")


def leavers(host: Snapshot) -> list[Instance]:
    """The VMs whose departure reduces the host's overload. Those that end it come first, cheapest first."""
    excess = holding(host.instances) - host.node.capacity
    if not host.violation or host.node.draining or excess.fits(Resources()):
        return []
    useful = (vm for vm in _allowed(host) if excess.memory_mib > 0 or vm.demand.cpu_pct > IDLE_CPU_PCT)
    return sorted(useful, key=lambda vm: (not excess.fits(vm.demand), move_cost(vm).duration_s))


def _allowed(host: Snapshot) -> list[Instance]:
    running = (vm for vm in host.instances if vm.state is VmState.RUNNING)
    return [vm for vm in running if vm.spec.overflow and not vm.spec.near_to]


def calm_after(earlier: Home | None, transfer_s: float) -> float:
    is_relapse = earlier and unix_s() - earlier.arrived_s < CALM.max_s
    return max(CALM.after(earlier.calm_s if earlier and is_relapse else 0.0), transfer_s)


class Overflow:
    """Sends VMs of this host away."""

    def __init__(self, agent: AgentComponents, migrate: Migrate) -> None:
        self._agent, self._migrate = agent, migrate
        self._bandwidths: dict[str, tuple[float, float]] = {}  # by site: when it was measured, and MiB/s

    async def relieve(self) -> None:
        """Follow one overload, until it ends or a VM has left."""
        began_s, pause_s = now_s(), 0.0
        due_s = began_s + PATIENCE_S
        if await self._wake_own_host():
            return  # DVMS reports again if that host does not help
        while vms := leavers(host := await own_snapshot(self._agent)):
            if now_s() >= due_s and not host.busy:
                if await self._wake_own_host() or await self._send_one(vms, now_s() - began_s):
                    return
                pause_s = RETRY.after(pause_s)
                due_s = now_s() + pause_s
            await asyncio.sleep(POLL_S)

    async def _wake_own_host(self) -> bool:
        """Whether a sleeping host could take a VM of this host. That host then wakes."""
        host = await own_snapshot(self._agent)
        if not leavers(host):
            return False
        survey = as_awake(await survey_of(self._agent))
        for name in sorted(survey.asleep):
            if not all(objection(survey.snapshots[name], vm.spec, vm.disk_mib) for vm in host.instances):
                await wake(self._agent, name, f"{host.node.name} is overloaded")
                return True
        return False

    async def _send_one(self, vms: list[Instance], lasted_s: float) -> bool:
        agent, limit_s = self._agent, TRANSFER_FACTOR * lasted_s
        for vm in [vm for vm in vms if move_cost(vm).duration_s <= limit_s][:VMS_TRIED_MAX]:
            if (span := await SPANS.get(agent, vm.spec.ve)) and not span.temporary:
                rtt_s = await round_trips_s(agent.sites, span.members)
                for site in sorted(rtt_s, key=rtt_s.__getitem__):
                    try:
                        return await self._send(vm, span.homes.get(vm.spec.id), site, limit_s)
                    except LucError as error:
                        log.info("%s does not overflow to %s: %s", vm.spec.id, site, error)
        return False

    async def _send(self, vm: Instance, earlier: Home | None, site: str, limit_s: float) -> bool:
        """Raises if no transfer has started."""
        agent, cause = self._agent, f"the site {self._agent.sites.name} is full"
        home = earlier if earlier and earlier.site != agent.sites.name else None
        offer = await offer_for(agent, MigrateToSite(0, vm.spec.id, site, cause, home=home), site)
        await check_offer(agent, site, offer)
        transfer_s = move_cost(vm).sent_mib / await self._bandwidth_mibps(site)
        if transfer_s > limit_s:
            raise Busy(f"the transfer would take {transfer_s:.0f} s")
        home = home or Home(agent.sites.name, calm_after(earlier, transfer_s), offer.needs, offer.backed_up)
        return (await self._migrate(MigrateToSite(0, vm.spec.id, site, cause, home=home))).ok

    async def _bandwidth_mibps(self, site: str) -> float:
        if site not in self._bandwidths or now_s() - self._bandwidths[site][0] > BANDWIDTH_KEPT_S:
            self._bandwidths[site] = now_s(), await bandwidth_mibps(self._agent.sites, site)
        return self._bandwidths[site][1]


class Homecoming:
    """Sends back the VMs that have overflowed to this host."""

    def __init__(self, agent: AgentComponents, migrate: Migrate) -> None:
        self._agent, self._migrate = agent, migrate
        self._calm_since_s: dict[str, float] = {}

    async def poll(self) -> None:
        await asyncio.sleep(HOME_POLL_S)
        agent = self._agent
        before, self._calm_since_s = self._calm_since_s, {}
        for spec in (vm.spec for vm in _allowed(await own_snapshot(agent))):
            span = await SPANS.get(agent, spec.ve)
            if span and (home := span.homes.get(spec.id)) and home.site != agent.sites.name:
                with suppress(LucError):
                    await self._return_if_calm(spec.id, home, before.get(spec.id, now_s()))

    async def _return_if_calm(self, vm: str, home: Home, since_s: float) -> None:
        """A refusal or a failed transfer restarts the wait."""
        request = MigrateToSite(0, vm, home.site, f"the site {home.site} has capacity again", home=home)
        with suppress(Busy):
            await check_offer(self._agent, home.site, await offer_for(self._agent, request, home.site))
            if now_s() - since_s >= home.calm_s:
                await self._migrate(request)
                return
        self._calm_since_s[vm] = since_s
