"""A simulated head office with shops behind NAT. A guest with a bad image, or with 3 CPUs, hangs."""

import asyncio

from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Resources
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.federation import Federation
from lucos.simulator.invariants.volumes import VolumeInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan


def is_bad(spec):
    return spec.cpu == 3 or spec.image.startswith("bad")


def _fail(number, text):
    raise AssertionError(f"invariant {number}: {text}")


class Chain(Federation):
    """A site's first host has the site's name. `ran_bad` has the sites in which a bad guest has run."""

    def __init__(self, shops=1, *, hosts=1, offices=("hq",), seed=1, **options):
        self.shops = [f"shop{n}" for n in range(1, shops + 1)]
        sites = {site: site for site in (*offices, *self.shops)}
        more = {f"shop1-{n}": "shop1" for n in range(2, hosts + 1)}
        platform = Platform(
            tuple(SitePlan(site, autonomous=True) for site in sites),
            tuple(HostPlan(host, site, Resources(800.0, 4096.0)) for host, site in (sites | more).items()),
            between_rtt_ms=40.0,
            registry="voters",
        )
        fleet = FleetSettings(disks_stay=True)
        self.cluster = SimulatedCluster(seed, platform, overlay="oracle", fleet=fleet, **options)
        self.fleet, self.ran_bad = self.cluster.fleet, set()
        self.fleet.on_run.extend((self._hang_if_bad, self._allow_namesakes))
        super().__init__(self.cluster, hidden=self.shops)

    def _hang_if_bad(self, domain):
        if is_bad(domain.spec):
            self.fleet._hung.add(domain)
            self.ran_bad.add(self.cluster.cell_of[domain.host.name].name)

    def _allow_namesakes(self, _domain):
        """The fleet takes VMs of one name for one VM. Here only two in one site are a fault."""

        def is_in_one_site(text):
            hosts = text.partition(" runs on ")[2].split(", ")
            return len({self.cluster.cell_of[host] for host in hosts}) < len(hosts)

        self.fleet.broken[:] = filter(is_in_one_site, self.fleet.broken)

    @property
    def now_s(self):
        return self.cluster.simulation.now_s

    def wait(self, duration_s):
        self.run(asyncio.sleep(duration_s))
        assert not self.cluster.simulation.failures

    def until(self, condition, within_s=900.0, step_s=1.0):
        until_s = self.now_s + within_s
        while not condition() and self.now_s < until_s:
            self.wait(step_s)
        return condition()

    def agent(self, site):
        return next(self.agents[it] for it in self.cluster.cell_of[site].names if it in self.agents)

    def call(self, site, request):
        return self.run(self.agent(site).call(request))

    def record(self, site, table, name):
        found = self.cluster.cell_of[site].registry.records.get(table.key(name))
        return found and table.value(found)

    def guests(self, site):
        hosts = map(self.fleet.host, self.cluster.cell_of[site].names)
        return {vm: domain for host in hosts for vm, domain in host.domains.items()}

    def keep_selling(self, site):
        """Guests write to their data disks twice a second. The invariants fail if a write is lost."""
        volumes = VolumeInvariants(self.cluster, _fail, self.cluster.cell_of[site])

        def sales():
            while True:
                for _, disk in [*volumes.in_use()]:
                    if disk.volume != disk.vm:
                        volumes.write(disk)
                yield self.now_s + 0.5

        self.cluster.simulation.follow(sales())
        return volumes
