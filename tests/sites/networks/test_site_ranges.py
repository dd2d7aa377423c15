"""Subnets and pools of one site keep clear of the other sites."""

from functools import partial

import pytest

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.environments.backups.restore import CheckNewVe
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.records.spans import Span
from lucos.environments.records.ves import VES
from lucos.environments.workflows.parts import RecordSpan
from lucos.model.vefile import VeFile
from lucos.networks.settings import HOST_NETWORKS, OTHER_SITES, HostNetworks, OtherSites
from lucos.sites.networks.ranges import examine_pools
from support.cells import cells, in_loop

pytestmark = pytest.mark.slow


async def run(agent, name, more=""):
    text = f'[ve]\nname = "{name}"\nimage = "mini"\n[[vm]]\nname = "db"\n[network]\nuplink = true\n{more}'
    await agent.call(requests.Run(file=VeFile(text)))
    return await VES.get(agent, name)


@in_loop
async def test_a_pool_of_another_site_is_refused_or_reported_after_a_cut(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        paris, lyon = net.values()
        await paris.call(requests.SetSubnetPool("172.16.0.0/15"))
        await net.exchange()
        for pool, owner in {"172.17": "paris", "10.255": "new sites", "10.64": "the first site"}.items():
            with pytest.raises(Refused, match=f"the pool of {owner}"):
                await lyon.call(requests.SetSubnetPool(f"{pool}.0.0/16"))
        assert await examine_pools(lyon) == []

        net.cut("lyon")
        await paris.call(requests.SetSubnetPool("172.20.0.0/15"))
        await lyon.call(requests.SetSubnetPool("172.20.0.0/16"))
        net.heal("lyon")
        await net.exchange("paris", "lyon", "paris")
        assert "the pool of paris" in (await examine_pools(lyon))[0].text
        assert (await run(paris, "shop")).network.subnet.startswith("172.21.")
        assert (await run(lyon, "blog")).network.subnet.startswith("172.20.")


@in_loop
async def test_a_subnet_hides_no_other_site_and_a_restored_one_no_local_network(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        paris, lyon = net.values()
        await net.exchange()
        assert (await OTHER_SITES.get(paris)).hosts == {lyon.config.agent.listen: "lyon"}
        await OTHER_SITES.update(paris, "", lambda _: OtherSites(0, {"10.64.1.9": "lyon"}))
        with pytest.raises(Refused, match="a host of lyon"):
            await run(paris, "shop", 'subnet = "10.64.1.0/24"')
        shop = await run(paris, "shop")
        assert shop.network.subnet.startswith("10.65.")

        async def error_with(route):
            await HOST_NETWORKS.update(lyon, "h1", lambda _: HostNetworks(routes=(route,)))
            return (await lyon.runtime.ask(ENVIRONMENTS, partial(CheckNewVe, ve=shop), 30.0)).error

        assert "overlaps 10.65.0.0/16, which h1 has" in await error_with("10.65.0.0/16")
        assert not await error_with("10.0.0.0/8")


@in_loop
async def test_a_ve_cannot_span_to_a_site_that_has_its_mac_address(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        twin = '[[vm]]\nname = "twin"\nmac = "52:54:00:00:00:01"\n'
        span = Span("1", ("paris", "lyon"), await run(net["paris"], "shop", twin))
        await run(net["lyon"], "blog", twin)
        answer = await net["lyon"].runtime.ask(
            ENVIRONMENTS, partial(RecordSpan, span=span, dry_run=True), 30.0
        )
        assert "blog.twin has 52:54:00:00:00:01" in answer.error
