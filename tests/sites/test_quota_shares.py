"""One quota for all autonomous sites."""

import asyncio
from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import replace

from lucos.access.owners.admission import admitted
from lucos.access.quotas.amounts import Amount
from lucos.access.quotas.shares import divided
from lucos.agent.catalog import answer
from lucos.api import requests as r
from lucos.api.web import Role
from lucos.cli.main import main
from lucos.common.errors import Refused, UnknownObject, Unreachable
from lucos.control.context import Caller, Context, Permission
from lucos.environments.accounts import Account, Limits, Quota
from lucos.sites.admission import Proposal, admit
from lucos.sites.shared.health import examine_shared_settings
from support.cells import cells, in_loop
from support.web.owners import add_image


def test_no_history_of_cuts_and_new_weights_exceeds_the_limit():
    for seed in range(30):
        random, sites = Random(seed), "abcd"
        account = divided(Account("anna", 0, Quota(cpus=20)), None, sites, {})
        known, used = dict.fromkeys(sites, account), dict.fromkeys(sites, 0)
        for step in range(30):
            healed = step >= 28
            if not healed:
                weights = {site: random.randrange(4) for site in sites}
                account = replace(account, division=replace(account.division, weights=weights))
            reached = random.sample(sites, 4 if healed else random.randrange(5))
            known |= dict.fromkeys(reached, account)
            account = divided(account, account.quota, sites, {site: Limits(used[site]) for site in reached})
            known |= dict.fromkeys(random.sample(sites, 2), account)
            allowed = {site: max(used[site], known[site].quota_in(site).cpus) for site in sites}
            assert sum(allowed.values()) <= 20
            if not healed:
                used = {site: random.choice((0, used[site], allowed[site])) for site in sites}
        assert sum(account.quota_in(site).cpus for site in sites) == 20


async def launch(agent, name, cpus):
    anna = Caller("anna", None, frozenset({Permission.LOOK, Permission.OPERATE}))
    await answer(Context(agent, anna, lambda _: asyncio.sleep(0)), r.Launch("mini", name, cpus, 64))


async def shares(agent):
    return {share.site: share.cpus for share in (await agent.call(r.Quotas()))[0].shares if share.cpus}


@pytest.mark.slow
@in_loop
async def test_sites_use_their_shares_through_a_cut(tmp_path, capfd):
    def luc(line):
        with suppress(SystemExit):
            main([*line.split(), "--socket", str(paris.socket)])
        return "".join(capfd.readouterr())

    async with cells(tmp_path, "paris", hosts=2) as net:
        paris = net["paris"]
        await paris.call(r.AddUser("anna", Role.OPERATE))
        await paris.call(r.SetQuota("anna", cpus=4))
        with pytest.raises(UnknownObject, match="no autonomous site"):
            await paris.call(r.SetQuota("anna", shares={"lyon": 1}))
        await net.join("lyon")
        lyon = net["lyon"]
        for agent in net.values():
            add_image(agent.config, "mini", tags=["shared"])
        async with asyncio.timeout(60):
            while await examine_shared_settings(lyon):
                await net.exchange()
        assert await shares(lyon) == {"paris": 2, "lyon": 2}
        assert "SITE=WEIGHT" in await asyncio.to_thread(luc, "quota set anna --share lyon=x")
        await asyncio.to_thread(luc, "quota set anna --share paris --share Lyon=1")
        assert await shares(lyon) == {"paris": 2, "lyon": 2}

        net.cut("lyon")
        await paris.call(r.SetQuota("anna", shares={"paris": 1}))
        with pytest.raises(Unreachable, match="cannot drop to 1 CPUs"):
            await paris.call(r.SetQuota("anna", cpus=1))
        with pytest.raises(Unreachable, match="cannot drop to 512 MiB"):
            await paris.call(r.SetQuota("anna", memory_mib=512))
        for agent in net.values():
            await launch(agent, "shop", 1)
            with pytest.raises(Refused, match="is 2 CPUs in"):
                await launch(agent, "blog", 2)
        assert "? of 2" in await asyncio.to_thread(luc, "quota ls")

        net.heal("lyon")
        async with admitted(lyon, "anna", ["wiki"], {"wiki.a": Amount(1)}):
            await paris.call(r.SetQuota("anna"))
            assert await shares(paris) == {"paris": 2, "lyon": 2}
        await paris.call(r.SetQuota("anna", memory_mib=512))
        await launch(paris, "blog", 2)
        assert "4 of 4" in await asyncio.to_thread(luc, "quota ls")
        await paris.call(r.SetQuota("anna", cpus=2))
        assert sum((await shares(paris)).values()) == 2
        await paris.call(r.RemoveSite("lyon"))
        await paris.call(r.SetQuota("anna", cpus=4))
        assert await shares(paris) == {"paris": 4}


@pytest.mark.slow
@in_loop
async def test_two_admins_change_quotas_at_once(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        paris, lyon = net.values()
        await lyon.call(r.SiteLogin((await paris.call(r.CreateToken("boss", Role.GOVERN))).secret))
        for name in ("anna", "bob"):
            await paris.call(r.AddUser(name, Role.OPERATE))
        await asyncio.gather(
            paris.call(r.SetQuota("anna", cpus=8)),
            lyon.call(r.SetQuota("anna", shares={"lyon": 3, "paris": 1})),
        )
        assert await shares(paris) == {"lyon": 6, "paris": 2}
        same_ports = (
            paris.call(r.SetQuota("anna", ports=("80",))),
            lyon.call(r.SetQuota("bob", ports=("80",))),
        )
        assert (await asyncio.gather(*same_ports, return_exceptions=True)).count(None) == 1


@pytest.mark.slow
@in_loop
async def test_a_share_that_a_lost_change_has_moved_is_not_used_twice(tmp_path):
    async with cells(tmp_path, "paris", "lyon", "nice") as net:
        paris, lyon, nice = net.values()
        for agent in net.values():
            add_image(agent.config, "mini", tags=["shared"])
        await lyon.call(r.SiteLogin((await paris.call(r.CreateToken("boss", Role.GOVERN))).secret))
        await paris.call(r.AddUser("anna", Role.OPERATE))
        await paris.call(r.SetQuota("anna", cpus=2, shares={"nice": 1}))
        net.cut("lyon")
        await paris.call(r.SetQuota("anna", shares={"paris": 1}))
        await launch(paris, "shop", 2)
        await lyon.call(r.PromoteSite())
        net.heal("lyon")
        await net.exchange()
        with pytest.raises(Refused, match="0 CPUs in nice"):
            await launch(nice, "blog", 1)
        assert "luc quota divide" in str(await examine_shared_settings(lyon))
        await lyon.call(r.DivideQuotas())
        assert await shares(nice) == {"paris": 2}
        assert not await examine_shared_settings(lyon)

        await lyon.call(r.RemoveSite("paris"))
        await launch(nice, "blog", 2)
        with pytest.raises(Refused, match="was removed"):
            await admit(lyon, lyon.sites, Proposal("paris", dry_run=True))
        with pytest.raises(Refused, match="was removed"):
            nice.sites.directory.with_cell(replace(paris.sites.cells["paris"], number=7))
