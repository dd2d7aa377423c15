"""A VE that moves to another site takes its stopped disks, its checkpoints and its backups along."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest.mock import AsyncMock, Mock, patch

import pytest
import test_signed_moves
import test_whole_moves
from migration_history import SHOP
from msgspec.structs import replace
from site_history import SITES

from lucos.api import requests
from lucos.backups.control import service
from lucos.backups.control.health import overview
from lucos.backups.operations import restore, settings
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.control.calls import call
from lucos.control.context import Caller, Context
from lucos.environments.backups.restore import CreateVe
from lucos.environments.cargo.messages import Close, Deliver, Open, Record, Secure, Write
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, RestoreVe
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.crossings import Crossings
from lucos.model import LanLink
from lucos.model.ve.backup import Keep, Schedule
from lucos.sites.cargo.channel import Channel
from lucos.sites.health import examine_sites
from lucos.sites.spans import routing
from lucos.volumes.records import VOLUMES
from lucos.volumes.safety import trash_reason
from support.images.simulated_backups import at_once, disk_service, nobody

pytestmark = pytest.mark.slow
play = test_whole_moves.play

PLAIN = SHOP.replace('restart = "on-failure"', "")
ONE_VM = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "web"\n'
STORED = SHOP.replace('name = "db"', 'name = "db"\ndurability = "every 5 min"')


def cell(history, site):
    return history.volumes[[*SITES].index(site)]


async def checkpoint(history, site, group=""):
    """Returns its number, and the writes of each volume."""
    await call(
        history.agent(site),
        ENVIRONMENTS,
        partial(CheckpointVe, ve="shop", note="kept", seal=True, group=group),
        60.0,
    )
    made = (await CHECKPOINTS.values(history.agent(site)))[-1]
    copies = {name: cell(history, site).copies_of(it) for name, it in made.disks.items()}
    await history.wait(5.0)
    return made.number, {name: it.popitem()[1].writes for name, it in copies.items()}


async def roll_back(history, site, number, writes):
    history.flushed.update({name: set() for name in writes})
    history.check_writes = lambda: None
    cell(history, site).allow(writes)
    await call(history.agent(site), ENVIRONMENTS, partial(RestoreVe, ve="shop", number=number), 60.0)
    await history.wait(1.0)
    assert {name: cell(history, site).began[name] for name in writes} == writes


def generation_shares(history, site):
    return {name: it.current.generation_share for name, it in cell(history, site).lineages.items()}


def stored_writes(history, site):
    images = history.luc.cell_of[SITES[site][0]].storage.store.images.values()
    return {write for image in images for it in image.versions.values() for write in it.data.writes}


def before(monkeypatch, kind, action):
    """Run `action` before the first request of that kind."""
    ask, actions = Channel.ask, [action]

    async def intercepted(channel, request):
        if isinstance(request, kind) and actions:
            await actions.pop()()
        return await ask(channel, request)

    monkeypatch.setattr(Channel, "ask", intercepted)


@pytest.mark.parametrize("stopped", ["", "shop.db"])
@pytest.mark.parametrize("text", [SHOP, PLAIN, STORED], ids=["replicated", "plain", "stored"])
def test_checkpoints_tour_the_sites(play, text, stopped):
    async def story(history):
        made, shares = [], generation_shares(history, "paris")
        for source, target in (("paris", "nice"), ("nice", "paris"), ("paris", "lyon")):
            made.append(await checkpoint(history, source))
            if stopped:
                await history.agent(source).call(requests.Kill(stopped))
            await history.move(f"{source}/shop", target)
            await history.only_in(target)
            assert not await CHECKPOINTS.values(history.agent(source))
            for lineage in await VOLUMES.values(history.agent(target)):
                assert len(lineage.current.seals) == len(lineage.seals) == len(made)
            await history.agent(target).call(requests.Start("shop"))
            assert generation_shares(history, target) == shares
        assert [number for number, _ in made] == [1, 2, 3]
        for each in made:
            await roll_back(history, "lyon", *each)
        assert {bool(stored_writes(history, site)) for site in SITES} == {text == STORED}

    play(story, text)


def test_an_unreplicated_vm_gets_a_replica_of_what_it_brought(play):
    async def story(history):
        brought = {*history.flushed["shop.db"]}
        await history.move("shop", "lyon")
        await history.wait(90.0)
        assert history.luc.cell_of["h4"].storage.store.replicas["shop.db"].data.writes >= brought
        assert not stored_writes(history, "lyon")

    play(story, PLAIN)


def test_a_checkpoint_brings_back_a_removed_vm_but_no_lan(play):
    def on_a_lan(it):
        return replace(it, ve=replace(it.ve, vms=tuple(replace(vm, lan=LanLink("hq")) for vm in it.ve.vms)))

    async def story(history):
        made = await checkpoint(history, "paris")
        await history.agent("paris").call(requests.Delete("shop.web"))
        await CHECKPOINTS.update(history.agent("paris"), "shop/00000001", on_a_lan)
        await history.move("shop", "lyon")
        await roll_back(history, "lyon", *made)
        assert [(vm.lan, bool(vm.interface)) for vm in (await history.only_in("lyon")).vms] == [
            (None, True)
        ] * 2

    play(story)


def test_a_restore_spares_the_vms_that_were_in_another_site(play):
    async def story(history):
        _, writes = await checkpoint(history, "paris")
        await history.move("shop.web", "lyon")
        (web,) = history.luc.fleet.lives("shop.web")
        await roll_back(history, "paris", 1, {name: writes[name] for name in ("shop.db", "data+disk")})
        of_db = await checkpoint(history, "paris")
        whole = await checkpoint(history, "paris", "all"), await checkpoint(history, "lyon", "all")
        assert not stored_writes(history, "paris")
        await history.move("shop.db", "lyon")
        await history.only_in("lyon")
        numbers = {it.note: it.number for it in await CHECKPOINTS.values(history.agent("lyon")) if it.group}
        assert numbers == {"kept": whole[1][0]}
        await roll_back(history, "lyon", 3, of_db[1])
        assert [*history.luc.fleet.lives("shop.web")] == [web]
        await roll_back(history, "lyon", 2, writes)
        await roll_back(history, "lyon", 1, whole[0][1] | whole[1][1])

    play(story)


@pytest.mark.parametrize("fault", ["cut", "power cut"])
@pytest.mark.parametrize("step", [Write, Close, Deliver, Secure, Record])
def test_no_fault_of_the_target_costs_a_checkpoint(play, monkeypatch, step, fault):
    async def story(history):
        async def fail():
            history.calm_s["lyon"] = 1e9
            history.cut(SITES["lyon"])
            for host in SITES["lyon"] if fault == "power cut" else ():
                history.luc.crash_host(host)
                history.simulation.schedule(30.0, partial(history.luc.repair_host, host))
            history.simulation.schedule(300.0 if fault == "cut" else 30.0, history.luc.heal)

        made = await checkpoint(history, "paris")
        await history.agent("paris").call(requests.Kill("shop"))
        before(monkeypatch, step, fail)
        await history.type("paris", requests.Migrate("shop", "lyon"), may_fail=True)
        await history.wait(400.0)
        if await CHECKPOINTS.values(history.agent("paris")):
            await history.move("shop", "lyon")
        await history.only_in("lyon")
        await history.agent("lyon").call(requests.Start("shop"))
        await roll_back(history, "lyon", *made)

    play(story)


@pytest.mark.parametrize("text", [SHOP, STORED], ids=["replicated", "stored"])
def test_a_dropped_site_gives_its_checkpoints_to_one_that_stays(play, text):
    async def story(history):
        made = await checkpoint(history, "paris")
        await history.agent("paris").call(requests.AddSite("shop", "lyon"))
        await history.agent("paris").call(requests.DropSite("shop", "paris"))
        await roll_back(history, "lyon", *made)

    play(story, text)


def test_a_broken_live_transfer_resumes_on_the_copied_checkpoints(play, monkeypatch):
    async def story(history):
        made = await checkpoint(history, "paris")
        with monkeypatch.context() as broken:
            broken.setattr(Crossings, "_copy", Mock(side_effect=OperationFailed("the guest is too busy")))
            assert not (await history.agent("paris").call(requests.Migrate("shop", "lyon"))).ok
        await history.only_in("paris")
        assert not await CHECKPOINTS.values(history.agent("lyon"))
        before(monkeypatch, Write, lambda: pytest.fail("a checkpoint is sent again"))
        await history.move("shop", "lyon")
        assert all(it.current.seals for it in await VOLUMES.values(history.agent("lyon")))
        await roll_back(history, "lyon", *made)

    play(story)


@pytest.mark.parametrize("text", [ONE_VM, SHOP], ids=["one VM", "two VMs"])
def test_a_command_that_is_repeated_during_the_copy_finds_the_ve_in_its_target(play, monkeypatch, text):
    async def story(history):
        async def repeat():
            repeated.append(asyncio.create_task(history.move("shop", "lyon")))

        repeated = []
        await checkpoint(history, "paris")
        before(monkeypatch, Close, repeat)
        outcomes = await history.move("shop", "lyon"), await repeated[0]
        assert [it.note for it in outcomes].count("it is in lyon already") == 1
        await history.wait(80.0)
        await history.only_in("lyon")
        assert len(await CHECKPOINTS.values(history.agent("lyon"))) == 1

    play(story, text)


def test_what_is_arriving_is_not_reported_as_left_behind(play, monkeypatch):
    async def story(history):
        async def look():
            seen.append({site: str(await examine_sites(history.agent(site))) for site in ("paris", "lyon")})
            trash = (it for each in await VOLUMES.values(history.agent("lyon")) for it in each.trash)
            reasons.update(map(trash_reason, trash))

        seen, reasons = [], set()
        await checkpoint(history, "paris")
        before(monkeypatch, Close, look)
        before(monkeypatch, Record, look)
        await history.move("shop", "lyon")
        assert [[site for site in it if "has left this site" in it[site]] for it in seen] == [[], ["paris"]]
        assert reasons == {"a copy for a migration from the site paris"}

    play(story)


def test_only_a_site_that_had_the_ve_holds_up_its_restore(play):
    async def story(history):
        await history.move("shop.web", "lyon")
        await history.wait(60.0)
        context = Context(history.agent("paris"), Caller.local(0), nobody)
        backup, silence = await VES.get(context.agent, "shop"), Unreachable("no answer")
        with patch.object(routing, "try_each", AsyncMock(return_value={"nice": silence})) as answers:
            await routing.check_in_no_site(context, backup)
            answers.return_value["lyon"] = silence
            with pytest.raises(LucError, match="lyon may have its VMs"):
                await routing.check_in_no_site(context, backup)

    play(story)


def test_a_fresh_disk_and_a_detached_disk_keep_their_checkpoint(play):
    async def story(history):
        number, writes = await checkpoint(history, "paris")
        await history.agent("paris").call(requests.DetachDisk("data"))
        await history.move("shop", "lyon")
        (snapshot,) = (await VOLUMES.get(history.agent("paris"), "data+disk/")).current.seals
        assert snapshot.standalone
        await roll_back(history, "lyon", number, {vm: writes[vm] for vm in ("shop.web", "shop.db")})

    play(story, PLAIN.replace('name = "web"', 'name = "web"\ndisk = "fresh"'))


def test_a_backup_replaces_the_disks_of_a_stopped_part(play):
    async def story(history):
        await history.move("shop.web", "lyon")
        paris, store = history.agent("paris"), history.luc.cell_of["h1"].storage.store
        store.add("backup", cell(history, "paris").latest["shop.db"])
        await history.wait(10.0)
        await paris.call(requests.Kill("shop.db"))
        order = partial(CreateVe, ve=await VES.get(paris, "shop"), sources={"shop.db": "backup@1"})
        await call(paris, ENVIRONMENTS, partial(order, hosts={"shop.db": "h1"}, in_place=True), 60.0)
        cell(history, "paris").allow(["shop.db"])
        del history.flushed["shop.db"]
        await paris.call(requests.Start("shop.db"))
        await history.wait(30.0)
        assert cell(history, "paris").began["shop.db"] == store.get("backup").data.writes

    play(story)


def test_a_site_fills_only_disks_of_the_ve_and_replaces_none(play):
    async def story(history):
        await history.move("shop.web", "lyon")
        lyon = history.agent("lyon")
        channel = Channel(lyon, await SPANS.get(lyon, "shop"), "paris", "key")
        opening = Open("shop.db", "id", 2**30, 2**18, True, "token", "", "")
        for name in ("bank.db", "ledger+disk"):
            with pytest.raises(LucError, match="has no disk"):
                await channel.ask(replace(opening, volume=name))
        own = (await VOLUMES.get(history.agent("paris"), "shop.db/")).current.disk
        with pytest.raises(LucError, match="moved or deleted"):
            await channel.ask(Close("shop.db", own, "token", {}, "", False))
        with pytest.raises(LucError, match="aborted"):
            await channel.ask(Deliver("shop.db", {"shop.db": (await channel.ask(opening)).disk}))

    play(story)


@pytest.fixture
def real_targets(monkeypatch):
    monkeypatch.setattr(service, "in_thread", at_once)
    monkeypatch.setattr(service, "ask_service", partial(disk_service, []))
    for module in (settings, restore):
        monkeypatch.setattr(module, "hosts_without", nobody)


def test_the_former_site_finds_the_backups_on_its_own_target(real_targets, tmp_path):
    async def story(_history, luc):
        await luc(requests.AddTarget("nas", str(tmp_path / "nas")))
        await luc(requests.AddTarget("usb", str(tmp_path / "usb")), "nice")
        await luc(requests.Migrate("shop", "paris"))
        (old,) = await luc(requests.RunBackup("shop"))
        await luc(requests.Migrate("shop", "nice"))
        assert [row.site for row in await luc(requests.Backups("shop"))] == ["paris"]
        await luc(requests.RunBackup("shop"))
        assert [row.site for row in await luc(requests.Backups("shop"))] == ["paris", "nice"]
        assert "site nice" in (await luc(requests.RestoreBackup("shop", name="new")))[0].note
        assert (
            "site paris" in (await luc(requests.RestoreBackup("shop", backup=old.image, name="old")))[0].note
        )
        with pytest.raises(LucError, match="has migrated, and may run in nice"):
            await luc(requests.RestoreBackup("shop", backup=old.image))
        await luc(requests.Delete("shop"), "nice")
        assert "site paris" in (await luc(requests.RestoreBackup("shop", backup=old.image)))[0].note

    test_signed_moves.play(story)


def test_backups_follow_their_ve_and_spare_its_namesake(play, real_targets, tmp_path):
    async def story(history):
        paris, lyon, nice = map(history.agent, SITES)
        key = await paris.call(requests.AddTarget("nas", str(tmp_path)))
        for agent in (lyon, nice):
            await agent.call(requests.AddTarget("hq", str(tmp_path), key=key))
        await nice.call(
            requests.Run(parse_ve(PLAIN.replace("web", "a").replace("db", "b").replace("data", "c")))
        )
        for agent in (paris, paris, nice, nice):
            await agent.call(requests.RunBackup("shop"))
        await paris.call(requests.AddSchedule("prod", Schedule(target="nas", keep_last=9)))
        await history.move("shop", "lyon")
        (duty,) = (it for it in (await overview(lyon)).duties if it.state.name == "shop")
        assert duty.schedules == (("prod", Schedule(target="hq", keep_last=9)),)
        await lyon.call(requests.RunBackup("shop"))
        plan = await lyon.call(requests.PlanPrune("shop", "", Keep(1)))
        assert [row.site for row in plan if row.kept] == ["nice", "nice", "lyon"]
        assert {row.site for row in plan if not row.foreign} == {"paris", "lyon"}
        outcomes = await lyon.call(requests.RestoreBackup("shop", name="copy"))
        assert "site lyon" in outcomes[0].note
        await history.move("shop.web", "paris", at="lyon")
        await lyon.call(requests.RunBackup("shop"))
        of_db = [row for row in await lyon.call(requests.Backups()) if row.site == "lyon"][-1].id
        with pytest.raises(LucError, match="db exists, and is not stopped"):
            await lyon.call(requests.RestoreBackup("shop", backup=of_db))

    play(story, SHOP.replace("[[vm]]", 'tags = ["prod"]\n[[vm]]', 1))
