"""A host follows the registry's LANs, and boots with them without a quorum."""

from __future__ import annotations

import os

import pytest

from hostnet.namespaces import run_apart


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="makes namespaces")
def test_a_host_keeps_only_changes_after_which_it_reaches_the_registry():
    run_apart(__file__, "--mount")


if __name__ == "__main__":
    import asyncio
    import subprocess
    from types import SimpleNamespace as Stub

    from hostnet.namespaces import ip
    from lucos.common.errors import Unreachable
    from lucos.hostnet.lan_bridges import all_links
    from lucos.hosts.lans import sync
    from lucos.hosts.lans.records import Lan

    class Registry:
        """Out of reach while the interface `lost_with` exists."""

        lans = (Lan("office", "eth1", site="paris"), Lan("far", "eth2", site="lyon"), Lan("own", "eth2"))
        lost_with, reads = "", 0

        async def values(self, _):
            self.reads += 1
            if self.lost_with in all_links():
                raise Unreachable("no quorum")
            return self.lans

        async def get(self, agent, name):
            return next((lan for lan in await self.values(agent) if lan.name == name), None)

    async def boot(complaints):
        me = Stub(node="h1", site="paris", witness=False, state_dir="/run", socket="/run/agent")
        agent = Stub(config=Stub(agent=me, network=Stub(lans={"own": "eth3"})), runtime=Stub(deliver=print))
        agent.node = me.node
        await (host := sync.LanSync(agent, complaints.append, list)).restore()
        return host

    def ports():
        return {name: link["master"] for name, link in all_links().items() if "master" in link}

    async def main():
        subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
        ip("".join(f"link add eth{n} type veth peer name far{n}\n" for n in (1, 2, 3)))
        sync.LANS = registry = Registry()
        host = await boot(complaints := [])
        await host.step()
        assert ports() == (wanted := {"eth1": "lucl-office", "eth3": "lucl-own"})

        registry.lans += (Lan("harmful", "eth2"),)
        registry.lost_with, registry.reads, sync._RETRY_S = "lucl-harmful", 0, 0
        for _ in range(5):
            await host.step()
        assert (ports(), registry.reads) == (wanted, 5 + 3), "three trials, each rolled back"
        assert ["rolled back" in text for text in complaints] == [True]
        harmful, office = await host.findings()
        assert ("rolled back" in harmful.text, office.text) == (True, "the LAN office: eth1 has no carrier")
        ip("link set far1 up\n")
        assert [each.status for each in await host.findings()] == ["warning", "ok"]

        await host.close()
        ip("link del lucl-office\nlink del lucl-own\nlink del eth3\n")
        registry.lost_with = "lo"
        host = await boot(complaints)
        assert host.ready == ("office",)
        ip("link add eth3 type veth peer name far3\n")
        with pytest.raises(Unreachable):
            await host.step()
        assert (host.ready, ports()) == (("office", "own"), wanted)

        registry.lans, registry.lost_with = (), ""
        await host.step()
        assert await host.findings() == []
        await host.close()
        assert (await boot(complaints)).ready == ("own",)

    asyncio.run(main())
