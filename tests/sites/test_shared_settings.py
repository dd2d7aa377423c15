"""Users, quotas and rules across autonomous sites, through the API and the TLS site link."""

import asyncio
import re
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from lucos.access.owners.ledger import change_names
from lucos.access.records import ACCESS, User, amend_access
from lucos.api import Client
from lucos.api import requests as r
from lucos.api.web import Role
from lucos.backups.control.cluster_backup import Saved, collect
from lucos.common.errors import InputError, Refused, Unreachable
from lucos.environments.accounts import ACCOUNTS
from lucos.model import Plan
from lucos.model.rules.script import ClusterRules, RulesChange
from lucos.model.vefile import VeFile
from lucos.registry.client import put
from lucos.simulator import SimulatedCluster
from lucos.sites.shared import replication
from lucos.sites.shared.health import examine_shared_settings
from support.cells import cells, in_loop


@asynccontextmanager
async def logged_in(folder):
    """Paris is the primary, and has had the operator anna since before the joins."""
    async with cells(folder, "paris") as net:
        paris = net["paris"]
        net.secret = (await paris.call(r.CreateToken("boss", Role.GOVERN))).secret
        await paris.call(r.AddUser("anna", Role.OPERATE))
        await net.join("lyon")
        await net.join("nice")
        for agent in net.values():
            await agent.call(r.SiteLogin(net.secret))
        await paris.call(r.SetQuota("anna", cpus=2))
        yield net, *net.values()


async def roles(agent):
    return {row.name: row.role for row in await agent.call(r.Users())}


async def warnings(agent, request):
    events = []
    await asyncio.to_thread(Client(str(agent.socket)).call, request, on_event=events.append)
    return " ".join(event.text for event in events)


async def sync_steps(agent):
    controller = agent.site_controllers["shared-settings"]
    for _ in range(3):
        await controller.step()
        await asyncio.gather(*controller._spawned)


@in_loop
async def test_changes_work_from_any_site_and_wait_for_the_primary(tmp_path):
    async with logged_in(tmp_path) as (net, paris, lyon, nice):
        await asyncio.gather(*(agent.call(r.AddUser(site)) for site, agent in net.items()))
        await change_names(nice, "anna", add=["shop"])
        await lyon.call(r.SetQuota("anna", cpus=8))
        token = await lyon.call(r.CreateToken("laptop", user="anna"))
        for agent in net.values():
            assert {*await roles(agent)} == {"anna", *net}
            account = await ACCOUNTS.get(agent, "anna")
            assert (account.quota.cpus, "shop" in account.names) == (8, agent is nice)

        await nice.call(r.SiteLogin(token.secret))
        with pytest.raises(Refused, match="anna is no admin"):
            await nice.call(r.SetRole("anna", Role.GOVERN))
        await nice.call(r.SiteLogout())
        with pytest.raises(Refused, match="not logged in"):
            await nice.call(r.AddUser("eve"))

        net.cut("lyon")
        with pytest.raises(Unreachable, match="cannot change: the primary site paris is unreachable"):
            await lyon.call(r.RemoveUser("anna"))
        assert await ACCOUNTS.get(lyon, "anna")
        await lyon.call(r.RevokeInSite("anna"))
        assert "not confirmed by lyon" in await warnings(paris, r.RemoveUser("nice"))
        net.heal("lyon")
        await net.exchange("lyon")
        assert await roles(lyon) == {"anna": "none", "lyon": "look", "paris": "look"}
        with pytest.raises(Refused, match="expired"):
            await lyon.call(r.SiteLogin(token.secret))
        await lyon.call(r.RevokeInSite("anna", undo=True))
        assert await roles(lyon) == await roles(paris)
        await lyon.call(r.RevokeInSite(token.secret))
        assert (await lyon.call(r.SiteSettings())).revoked == ("token:laptop",)
        await lyon.call(r.RemoveUser("anna"))
        assert not (await lyon.call(r.SiteSettings())).revoked
        assert not await ACCOUNTS.values(nice)


@in_loop
async def test_a_returning_primary_follows_reports_its_losses_and_can_be_removed(tmp_path):
    async with logged_in(tmp_path) as (net, paris, lyon, nice):
        net.cut("lyon")
        await paris.call(r.AddUser("kept"))
        net.heal("lyon")
        net.cut("paris")
        await paris.call(r.AddUser("lost"))
        await paris.call(r.RemoveUser("anna"))
        with pytest.raises(Refused, match="paris is the primary"):
            await lyon.call(r.RemoveSite("paris"))
        assert "only to paris will be lost" in await warnings(lyon, r.PromoteSite())
        await nice.call(r.AddUser("later"))
        net.heal("paris")
        await net.exchange("paris")

        status = await paris.call(r.SiteSettings())
        assert (status.primary, status.epoch, paris.sites.primary) == ("lyon", 2, "lyon")
        assert re.findall(r": (.*?), by", " ".join(status.lost)) == ["user add lost", "user rm anna"]
        assert await roles(paris) == {"anna": "none", "kept": "look", "later": "look"}
        await lyon.call(r.DivideQuotas())
        assert await examine_shared_settings(paris)
        await paris.call(r.DismissLostChanges())
        assert not await examine_shared_settings(paris)

        await nice.call(r.RemoveSite("paris"))
        assert {*lyon.sites.cells} == {*nice.sites.cells} == {"lyon", "nice"}
        with pytest.raises((Refused, Unreachable)):
            await paris.call(r.AddUser("eve"))


@pytest.mark.slow
@in_loop
async def test_a_new_admin_token_needs_the_consent_of_root_in_each_site(tmp_path):
    async with logged_in(tmp_path) as (net, paris, lyon, nice):
        secret = await lyon.call(r.ResetSiteAdmin())
        await net.exchange()
        status = await paris.call(r.SiteSettings())
        assert status.primary == "paris"
        assert "luc site follow lyon" in status.troubles[0]
        with pytest.raises(Refused, match="unknown"):
            await paris.call(r.SiteLogin(secret))
        with pytest.raises(Refused, match="later shared settings"):
            await lyon.call(r.FollowSite("paris"))
        for agent in (paris, nice):
            await agent.call(r.FollowSite("lyon"))
        await paris.call(r.SiteLogin(secret))
        await paris.call(r.RemoveToken("boss"))
        assert [token.name for token in await nice.call(r.Tokens())] == ["sites-admin"]
        assert not (await paris.call(r.SiteSettings())).troubles


@pytest.mark.slow
@in_loop
async def test_a_site_finishes_an_interrupted_change_alone_and_keeps_its_oidc_users(tmp_path):
    async with logged_in(tmp_path) as (net, paris, lyon, _):
        await amend_access(lyon, lambda access: access.with_user("oidc-1", User(Role.LOOK, identity="1")))
        net.cut("lyon")
        await paris.call(r.RemoveUser("anna"))
        net.heal("lyon")
        await replication.pull(lyon, "paris")
        net.cut("lyon")
        assert "anna" in await roles(lyon)
        await sync_steps(lyon)
        assert await roles(lyon) == {"oidc-1": "look"}
        assert not await ACCOUNTS.values(lyon)
        net.heal("lyon")
        await lyon.call(r.RemoveUser("oidc-1"))
        assert await ACCESS.get(lyon) == await ACCESS.get(paris)


@pytest.mark.slow
@in_loop
async def test_the_records_of_a_site_backup_make_a_cluster_that_stands_alone(tmp_path):
    async with logged_in(tmp_path) as (net, paris, lyon, _):
        restored = await net.create("metz")
        for key, value in msgspec.json.decode(await collect(lyon), type=Saved).records.items():
            await put(restored, key, value)
        await restored.call(r.AddUser("bob"))
        assert ({*await roles(restored)}, {*await roles(paris)}) == ({"anna", "bob"}, {"anna"})
        with pytest.raises(Refused, match="no autonomous sites"):
            await restored.call(r.PromoteSite())


async def apply_rules(agent, change):
    proposal = await agent.call(r.PlanRules(change))
    await agent.call(r.ApplyRules(change, proposal.revision, proposal.plan))
    return proposal


@pytest.mark.slow
@in_loop
async def test_each_site_compiles_the_shared_rules_and_reports_a_conflict(tmp_path, monkeypatch):
    monkeypatch.setattr(SimulatedCluster, "small", partial(SimulatedCluster.small, rules=ClusterRules()))
    shop = r.Run(file=VeFile('[ve]\nname = "shop"\n[[vm]]\nname = "web"\nimage = "mini"\n'))
    rules = RulesChange("fence($shop, $tag.gpu); headroom($site.metz, cpu_pct, 0.5);", "infra.plasma")
    async with logged_in(tmp_path) as (net, paris, lyon, nice):
        await nice.call(shop)
        net.cut("lyon")
        await apply_rules(lyon, RulesChange(host="h1", add=("gpu",)))
        with pytest.raises(Unreachable, match="cannot change"):
            await apply_rules(lyon, rules)
        net.heal("lyon")
        with pytest.raises(InputError):
            await lyon.call(r.ApplyRules(replace(rules, text="fence("), 1, Plan()))
        assert (await paris.call(r.SiteSettings())).number == 2

        assert "matches $site.metz" in (await apply_rules(lyon, rules)).notes[0]
        for agent in net.values():
            await sync_steps(agent)
        await lyon.call(shop)
        with pytest.raises(Refused, match="no node is left"):
            await paris.call(shop)
        report = await nice.call(r.ShowRules())
        assert not report.text
        assert "cannot hold for shop" in report.notes[0]

        await apply_rules(nice, RulesChange(host="h1", add=("gpu",)))
        nice.site_controllers["shared-settings"]._enforce_s = 0.0
        await sync_steps(nice)
        assert (await nice.call(r.ShowRules())).text == rules.text
        assert not await examine_shared_settings(nice)
