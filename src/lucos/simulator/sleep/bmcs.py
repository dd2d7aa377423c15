"""The power port in the simulator. A host that is off or boots has no agent."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

from lucos.common.errors import Refused, Unreachable
from lucos.hypervisors.simulated.energy import Power
from lucos.power.safety import IMAGE_HOST, VOTER
from lucos.simulator.cluster import SimulatedCluster

SHUTDOWN_S = 20.0
TIMEOUT_S = 10.0


class SimulatedBmcs:
    """The switches of the hosts in `settings`, whose values are the fingerprints.

    Faults by host: the BMC is `silent` or has a `wrong_password`; a `broken` host gets power but never boots.
    """

    def __init__(self, cluster: SimulatedCluster, boot_s: float = 300.0) -> None:
        self.cluster, self.boot_s = cluster, boot_s
        self.settings: dict[str, str] = {}
        self.silent, self.wrong_password, self.broken = set[str](), set[str](), set[str]()
        self.wake_on_lan, self.image_hosts = set[str](), set[str]()
        self.failed_logins = Counter[str]()
        self.on_shutdown: list[Callable[[str], None]] = []
        self._booting: dict[str, int] = {}

    async def fingerprints(self) -> dict[str, str]:
        return dict(self.settings)

    async def is_on(self, host: str) -> bool | None:
        await self._log_in(host)
        return None if host in self.wake_on_lan else self._has_power(host)

    async def switch_on(self, host: str) -> None:
        await self._log_in(host)
        self.press_button(host)

    def press_button(self, host: str) -> None:
        if not self._has_power(host):
            self._booting[host] = self.cluster.fleet.host(host).turns
            self._draw(host, Power.WAKING)
            if host not in self.broken:
                self._later(self.boot_s, host, self.cluster.repair_host)

    def shut_down(self, host: str) -> None:
        for hook in self.on_shutdown:
            hook(host)
        self.cluster.stop_agent(host)
        self._later(SHUTDOWN_S, host, self._cut_power)

    def _cut_power(self, host: str) -> None:
        if self.cluster.simulation.nodes[host].up:
            self.cluster.crash_host(host)
        else:  # membership remembers its farewell
            self.cluster.fleet.crash_host(host)
            self.cluster.segments.pop(host, None)
        self._draw(host, Power.STANDBY)

    def _later(self, delay_s: float, name: str, action: Callable[[str], None]) -> None:
        """Dropped if the host's power changes before."""
        host = self.cluster.fleet.host(name)
        turns = host.turns
        self.cluster.simulation.schedule(delay_s, lambda: action(name) if host.turns == turns else None)

    def _has_power(self, name: str) -> bool:
        host = self.cluster.fleet.host(name)
        return host.up or self._booting.get(name) == host.turns

    def _draw(self, host: str, power: Power) -> None:
        if meter := self.cluster.fleet.host(host).meter:
            meter.turn(power, 0.0, self.cluster.simulation.now_s)

    async def _log_in(self, host: str) -> None:
        if host not in self.settings:
            raise Refused(f"{host} has no BMC settings")
        if host in self.silent:
            await asyncio.sleep(TIMEOUT_S)
            raise Unreachable(f"the BMC of {host} does not answer")
        if host in self.wrong_password:
            self.failed_logins[host] += 1
            raise Refused(f"the BMC of {host} refuses the password")


class SimulatedMachine:
    def __init__(self, bmcs: SimulatedBmcs, host: str) -> None:
        self._bmcs, self._host = bmcs, host

    def boot_id(self) -> str:
        return str(self._bmcs.cluster.fleet.host(self._host).turns)

    async def obstacle(self) -> str:
        return ""

    async def shut_down(self) -> None:
        self._bmcs.shut_down(self._host)

    async def duties(self) -> dict[str, list[str]]:
        quorum = self._bmcs.cluster.cell_of[self._host].registry.quorum
        found = {host: [VOTER] for host in (quorum.voters if quorum else ())}
        return found | {host: [*found.get(host, ()), IMAGE_HOST] for host in self._bmcs.image_hosts}

    async def work(self, _host: str, /) -> str:
        return ""
