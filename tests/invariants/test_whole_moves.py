"""`luc migrate VE SITE` on whole simulated agents: the VE arrives ordinary, or nothing is left."""

from __future__ import annotations

import asyncio
from contextlib import closing
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest
from migration_history import SHOP, MigrationHistory
from msgspec.structs import replace
from site_history import SITES

from lucos.agent.operations import spans
from lucos.api import requests
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.control.context import Context
from lucos.environments.publishing.ports import PUBLISHED
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS, described_ve
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.crossings import Crossings
from lucos.model.ve.edits import Edits, NicEdit
from lucos.model.ve.span import SpanChange
from lucos.simulator.federation import Federation
from lucos.sites.handover import admission, departure
from lucos.sites.handover.messages import Accepted
from lucos.sites.spans import coordinator
from lucos.volumes.records import DISKS, VOLUMES

pytestmark = pytest.mark.slow

TIED = (
    SHOP
    + '[constraints]\nplasma = "gather({web, db});"\n'
    + '[[publish]]\nport = 80\nto = "web:80"\naddress = "192.168.1.50"\n'
)


class Moves(MigrationHistory):
    async def move(self, subject, site, at="paris"):
        outcome = await self.agent(at).call(
            requests.Migrate(subject, site, force=True)
        )  # the sites share a LAN
        assert outcome.ok, outcome.error
        return outcome

    async def only_in(self, home):
        """The VE, which must be ordinary. Other sites must have only trash."""
        for site in SITES:
            agent = self.agent(site)
            assert not await SPANS.values(agent), site
            assert not await MOVES.values(agent), site
            if site != home:
                assert not await VES.get(agent, "shop")
                assert not await DISKS.values(agent)
                assert not [each for each in await VOLUMES.values(agent) if each.current or each.handover]
        await self.wait(0.0)
        ve = await VES.get(self.agent(home), "shop")
        assert not ve.span
        return ve


@pytest.fixture
def play(monkeypatch):
    history = Moves(1)

    async def unsigned(context, site, request, _silence_s):
        if not history.simulation.network.connects(context.agent.node, history.agent(site).node):
            raise Unreachable(f"the site {site} is cut off")
        return await coordinator.ask(
            Context(history.agent(site), context.caller, context.emit), site, request
        )

    def play(story, text=SHOP):
        with closing(Federation(history.luc)) as federation:
            history.agents = federation.agents
            federation.run(history.agent("paris").call(requests.Run(parse_ve(text))))
            history.write()
            try:
                federation.run(history.wait(10.0))
                federation.run(story(history))
            finally:
                print(*history.lines, sep="\n")

    monkeypatch.setattr(coordinator, "call_site", unsigned)
    return play


def test_a_ve_tours_the_sites_with_its_rules_and_its_floating_ip(play):
    async def story(history):
        before = described_ve(None, await history.only_in("paris"))
        with pytest.raises(Refused, match=r"keeps shop.web in the site of shop.db"):
            await history.move("shop.web", "lyon")
        with pytest.raises(Refused, match="is taken"):
            await history.agent("paris").call(requests.Migrate("shop", "lyon"))
        for source, target in (("paris", "lyon"), ("lyon", "nice"), ("nice", "paris")):
            outcome = await history.move(f"{source}/shop", target)
            assert ("nice lacks a second host" in outcome.note) == (target == "nice")
            assert described_ve(None, ve := await history.only_in(target)) == before
            assert len({host for hosts in history.luc.fleet.running().values() for host in hosts}) == 1
            assert (await PUBLISHED.get(history.agent(target))).addresses == {"192.168.1.50": "shop"}
            assert not (await PUBLISHED.get(history.agent(source))).addresses
            await history.wait(5.0)
        assert {vm.durability for vm in ve.vms} == {"replicated"}

    play(story, TIED)


def test_a_paused_ve_arrives_paused(play):
    async def story(history):
        await history.type("paris", requests.Pause("shop"))
        history.luc.fleet.on_run.append(lambda domain: history.counts.update([domain.state]))
        await history.move("shop", "lyon")
        await history.wait(30.0)
        assert (await history.only_in("lyon")).state == "paused"
        assert not history.counts["running"]
        await history.type("lyon", requests.Resume("shop"))
        assert history.site_of("shop.db") == "lyon"

    play(story)


@pytest.mark.parametrize("stopped", [False, True])
def test_a_vm_keeps_its_slots(play, stopped):
    async def story(history):
        paris = history.agent("paris")
        await paris.call(requests.Edit("shop.web", Edits(nics=(NicEdit(1, remove=True),))))
        assert (slots := (await VES.get(paris, "shop")).vms[0].slots)
        if stopped:
            await history.type("paris", requests.Stop("shop"))
        await history.move("shop", "lyon")
        assert (await history.only_in("lyon")).vms[0].slots == slots

    play(story, SHOP.replace('"web"', '"web"\ncard = [{}, {}]'))


def test_a_vm_keeps_its_cd_and_its_pending_change(play, monkeypatch):
    monkeypatch.setattr("lucos.control.image_checks.check_cd", AsyncMock())

    async def story(history):
        await history.agent("paris").call(requests.Edit("shop.web", Edits(cpu=2)))
        assert "its CD" in (await history.move("shop", "lyon")).note
        (domain,) = history.luc.fleet.lives("shop.web")
        assert (domain.spec.cpu, (await history.only_in("lyon")).vms[0].cpu) == (1, 2)

    play(story, SHOP.replace('"web"', '"web"\ncdrom = "mini"'))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (SHOP.replace("[[vm]]", "[[vm]]\nmemory_mib = 2500"), "h7 lacks memory"),
        (SHOP + '[constraints]\nplasma = "spread({web, db});"', "spread"),
        (SHOP + '[constraints]\nplasma = "fence({db}, {@h1});"', "names h1"),
    ],
    ids=["capacity", "spread", "fence"],
)
def test_all_vms_are_checked_before_any_site_changes(play, text, error):
    async def story(history):
        written = []
        for cell in history.luc.cells:
            cell.registry.on_write.append(written.append)
        with pytest.raises(LucError, match=error):
            await history.move("shop", "nice")
        assert not {*written} & {SPANS.key("shop"), VES.key("shop")}

    play(story, text)


def test_the_first_vm_returns_if_the_second_fails(play, monkeypatch):
    def copy(crossings, leaving, arriving, copy=Crossings._copy):
        if leaving.spec.id == "shop.db":
            raise Refused("the drive is broken")
        copy(crossings, leaving, arriving)

    async def story(history):
        before = described_ve(None, await history.only_in("paris"))
        monkeypatch.setattr(Crossings, "_copy", copy)
        assert (
            "broken"
            in (await history.agent("paris").call(requests.Migrate("shop", "lyon", force=True))).error
        )
        assert "shop.web: it migrates from lyon" in "".join(history.lines)
        assert described_ve(None, await history.only_in("paris")) == before
        assert len({host for hosts in history.luc.fleet.running().values() for host in hosts}) == 1

    play(story, TIED)


def test_the_span_of_single_moves_ends_by_itself_after_a_cut(play, monkeypatch):
    async def story(history):
        async def cut(*_):
            history.cut(SITES["lyon"])

        await history.move("shop.web", "nice")
        await history.move("nice/shop.web", "lyon")
        await history.agent("paris").call(requests.Edit("shop.web", Edits(protected=True)))
        await history.wait(70.0)
        assert (await SPANS.get(history.agent("paris"), "shop")).members == ("paris", "lyon")
        monkeypatch.setattr(departure, "shrink_everywhere", cut)
        await history.move("paris/shop.db", "lyon", at="nice")
        await history.wait(80.0)
        await history.agent("lyon").call(requests.Edit("shop.web", Edits(protected=False)))
        assert "paris" in (await SPANS.get(history.agent("lyon"), "shop")).members, "it may have checkpoints"
        history.luc.heal()
        await history.wait(150.0)
        assert "sites" not in (await history.only_in("lyon")).source
        for site, left in (("paris", ["lyon"]), ("lyon", [])):  # as a program for 0.4.0 does
            assert await history.agent("lyon").call(requests.DropSite("shop", site)) == left

    play(story)


@pytest.mark.parametrize("records", [1, 2, 4])
def test_a_coordinator_that_dies_leaves_no_member(play, monkeypatch, records):
    async def story(history):
        def count(_agent):
            history.counts["records"] += 1
            if history.counts["records"] == records:
                moving.cancel()

        before = await history.only_in("paris")
        monkeypatch.setattr(spans, "spans_changed", count)
        await asyncio.wait([moving := asyncio.create_task(history.move("paris/shop", "lyon", at="nice"))])
        assert await SPANS.values(history.agent("paris"))
        await history.wait(150.0)
        assert await history.only_in("paris") == before

    play(story)


def test_an_added_site_stays_until_it_is_dropped_with_its_vms(play):
    async def story(history):
        await history.move("shop.web", "lyon")
        await history.agent("paris").call(requests.AddSite("shop", "lyon"))
        await history.move("shop", "paris")
        await history.wait(100.0)
        assert await SPANS.get(history.agent("lyon"), "shop")
        assert await history.agent("paris").call(requests.DropSite("shop", "paris")) == ["lyon"]
        await history.wait(80.0)
        assert len((await history.only_in("lyon")).vms) == 2

    play(story)


def test_a_site_of_release_0_4_takes_running_vms_as_before(play, monkeypatch):
    async def story(history):
        async def all_upgraded(agent):
            return agent.sites.name != "lyon"

        monkeypatch.setattr(spans, "all_upgraded", all_upgraded)
        await history.type("paris", requests.Pause("shop.web"))
        with pytest.raises(Refused, match="lyon runs release"):
            await history.move("shop", "lyon")
        await history.only_in("paris")
        await history.move("shop.db", "lyon")
        assert not (await SPANS.get(history.agent("paris"), "shop")).temporary

    play(story)


@pytest.mark.parametrize("old", ["the answering host", "another host"])
def test_a_vm_with_a_generation_id_stays_out_of_a_site_of_release_0_4(play, monkeypatch, old):
    async def story(history):
        describe, generation_id = Crossings.describe, str(UUID(int=1))
        monkeypatch.setattr(
            Crossings, "describe", lambda *it: replace(describe(*it), generation_id=generation_id)
        )
        if old == "another host":
            monkeypatch.setattr(admission, "all_upgraded", AsyncMock(return_value=False))
        else:
            monkeypatch.setattr(admission, "Accepted", lambda host, *_: Accepted(host))
        try:
            error = (await history.agent("paris").call(requests.Migrate("shop.db", "lyon"))).error
        except Refused as refusal:
            error = refusal.message
        assert "cannot keep the generation ID" in error
        await history.wait(120.0)
        await history.only_in("paris")

    play(story)


def test_a_site_of_release_0_4_gets_no_vm_whose_nic_it_would_move(play, monkeypatch):
    async def story(history):
        monkeypatch.setattr(spans, "all_upgraded", AsyncMock(side_effect=lambda it: it.sites.name != "lyon"))
        for request in (requests.Migrate("shop", "lyon"), requests.AddSite("shop", "lyon")):
            with pytest.raises(Refused, match="nic_slots needs"):
                await history.agent("paris").call(request)
        await history.only_in("paris")

    play(story, SHOP.replace('"web"', '"web"\ncard = [{ slot = 18 }]'))


def test_a_failed_move_adds_no_site_to_a_permanent_span(play, monkeypatch):
    async def story(history):
        paris = history.agent("paris")
        await paris.call(requests.AddSite("shop", "nice"))
        monkeypatch.setattr(Crossings, "_copy", Mock(side_effect=Refused("the drive is broken")))
        assert "broken" in (await paris.call(requests.Migrate("shop.db", "lyon"))).error
        assert not await VES.get(history.agent("lyon"), "shop")
        for site in ("paris", "nice"):
            assert (await SPANS.get(history.agent(site), "shop")).members == ("paris", "nice")

    play(story)


def test_an_interrupted_apply_does_not_keep_a_ve_in_two_sites(play):
    async def story(history):
        await history.move("shop.web", "lyon")
        await SPANS.update(history.agent("paris"), "shop", lambda it: replace(it, pending=SpanChange.APPLY))
        await history.move("shop", "lyon")
        assert len((await history.only_in("lyon")).on) == 2

    play(story)
