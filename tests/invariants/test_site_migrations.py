"""Migrations between autonomous sites, on whole simulated agents."""

from __future__ import annotations

import asyncio
from contextlib import closing
from functools import partial
from unittest.mock import MagicMock

import pytest
from migration_history import SHOP, MigrationHistory
from msgspec.structs import replace
from site_history import SITES

from lucos.access.owners.admission import HOLDS
from lucos.actors.crossing import Machine
from lucos.agent.operations.vms import migrate
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.control.calls import call
from lucos.control.context import Caller, Context
from lucos.control.roster import REMOVED, Removal
from lucos.environments.accounts import ACCOUNTS, Account, Quota
from lucos.environments.backups.records import SCHEDULES, TARGETS, TagSchedule, TargetAccess, TargetRecord
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, CheckpointVe, RestoreVe, SwitchVe
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.simulated.checkpoints import Checkpoints
from lucos.hypervisors.simulated.crossings import Crossings
from lucos.model import DataDisk
from lucos.model.ve.backup import Schedule
from lucos.networks.traffic import NEAR, REPORT_S, Flow, TrafficReport
from lucos.resources.messages import HANDOVER
from lucos.simulator.federation import Federation
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.sites.handover.automatic import round_trip_s
from lucos.sites.handover.messages import OFFER, Accepted, ArrivalBroken, Offer
from lucos.sites.health import examine_sites
from lucos.sites.spans import coordinator
from lucos.volumes.records import DISKS, VOLUMES, DiskRecord, key_of

pytestmark = pytest.mark.slow

UNREPLICATED = SHOP.replace('name = "db"', 'name = "db"\ndurability = "host"')


@pytest.mark.sample(1)
def test_vms_migrate_through_a_history(site_seed):
    history = MigrationHistory(site_seed).live()
    print(*history.lines, f"{history.counts['crossed']} migrations succeeded", sep="\n")


def test_a_transfer_without_the_disks_is_found(monkeypatch):
    monkeypatch.setattr(Crossings, "_copy", lambda *_: None)
    with pytest.raises(InvariantViolated, match="invariant 9 broken"):
        MigrationHistory(1).live()


def play(story, text=SHOP):
    history = MigrationHistory(1)
    with closing(Federation(history.luc)) as federation:
        history.agents = federation.agents
        federation.run(history.share(parse_ve(text)))
        history.write()
        try:
            federation.run(history.wait(10.0))
            federation.run(story(history))
        finally:
            print(*history.lines, sep="\n")


async def cut_at_the_commit(history):
    registry, key = history.luc.cell_of["h1"].registry, key_of("shop.db")

    def written(_key):
        if b'"given":true' in registry.records[key].value and not history.counts["cuts"]:
            history.counts["cuts"] += 1
            history.cut(SITES["lyon"])

    registry.on_write.append(written)
    outcome = await history.agent("paris").call(requests.Migrate("shop.db", "lyon"))
    assert "stays paused until lyon learns" in outcome.error
    await history.wait(120.0)
    assert not history.site_of("shop.db")


@pytest.mark.parametrize(("survivor", "lost"), [("paris", "lyon"), ("lyon", "paris")])
def test_a_vm_in_doubt_runs_once_the_other_site_is_declared_lost(survivor, lost):
    async def story(history):
        await cut_at_the_commit(history)
        assert f"luc ve drop-site shop {lost} --lost" in str(await examine_sites(history.agent(survivor)))
        await history.drop_lost(survivor, lost)
        await history.wait(40.0)
        assert history.site_of("shop.db") == survivor
        await history.check_settled([survivor])

    play(story)


def test_other_hosts_finish_for_two_dead_hosts():
    async def story(history):
        await cut_at_the_commit(history)
        history.calm_s = dict.fromkeys(SITES, 1e9)
        hosts = [domain.host.name for domain in history.luc.fleet.lives("shop.db")]
        for host in hosts:
            history.luc.crash_host(host)
        await history.wait(60.0)
        assert not history.site_of("shop.db"), "the tombstone forbids a failover"
        history.luc.heal()
        await history.wait(90.0)
        assert history.site_of("shop.db") == "lyon"
        for host in hosts:
            history.luc.repair_host(host)
        await history.wait(40.0)
        await history.check_settled(SITES)

    play(story)


@pytest.mark.parametrize(
    ("order", "site"), [(requests.Migrate("shop.db", "paris"), "paris"), (requests.Stop("shop.db"), "")]
)
def test_a_command_interrupts_the_transfer(order, site):
    async def story(history):
        moving = await start_transfer(history)
        assert await history.type("paris", order)
        assert not (await moving).ok
        assert history.site_of("shop.db") == site
        assert not history.luc.fleet.host("h5").domains

    play(story)


def test_an_arrival_needs_quota_in_the_target(monkeypatch):
    library = MagicMock()  # simulated hosts have no image library
    library.catalogue.resolve.return_value.version.size_bytes = 0
    monkeypatch.setattr("lucos.access.owners.stock.open_images", lambda _config: library)

    async def story(history):
        paris, lyon = history.agent("paris"), history.agent("lyon")
        await VES.update(lyon, "shop", lambda ve: replace(ve, owner="ann"))
        await ACCOUNTS.put(lyon, "ann", Account("ann", 0.0, Quota(cpus=1), {"shop": 0.0}))
        assert (await paris.call(requests.Migrate("shop.db", "lyon"))).ok
        with pytest.raises(LucError, match="quota"):
            await paris.call(requests.Migrate("shop.web", "lyon"))
        assert not (await HOLDS.get(lyon)).holds
        await history.check_settled(SITES)

    play(story)


def test_a_removed_host_no_longer_holds_up_its_migration():
    async def story(history):
        await cut_at_the_commit(history)
        history.calm_s["paris"] = 1e9
        history.luc.crash_host(host := (await MOVES.get(history.agent("paris"), "shop.db")).host)
        history.luc.heal()
        await history.wait(60.0)
        paris = history.agent("paris")
        assert await MOVES.values(paris)
        await REMOVED.put(paris, host, Removal(0.0, "root"))
        await history.wait(30.0)
        await history.check_settled(["paris", "lyon"])
        assert (await history.agent("lyon").call(requests.Migrate("shop.db", "paris"))).ok

    play(story)


def test_a_vm_without_a_replica_fails_over_with_the_data_that_it_brought():
    async def story(history):
        brought = {name: {*history.flushed[name]} for name in ("shop.db", "data+disk")}
        assert (await history.agent("paris").call(requests.Migrate("shop.db", "lyon/h5"))).ok
        await history.wait(30.0)
        history.volumes[1].allow(brought)
        history.luc.crash_host("h5")
        history.flushed.update(brought)
        await history.wait(30.0)
        assert all(brought.values())
        assert history.site_of("shop.db") == "lyon"

    play(story, UNREPLICATED)


def test_a_vm_waits_for_a_host_that_dies_before_the_first_upload(monkeypatch):
    async def story(history):
        with monkeypatch.context() as patch:
            patch.setattr(Checkpoints, "keep", MagicMock(side_effect=LucError("the store is full")))
            assert (await history.agent("paris").call(requests.Migrate("shop.db", "lyon/h5"))).ok
            await history.wait(10.0)
            history.calm_s["lyon"] = 1e9
            history.luc.crash_host("h5")
            await history.wait(60.0)
            assert not history.site_of("shop.db")
            assert "came from paris" in "".join(history.lines)
            history.luc.repair_host("h5")
            await history.wait(60.0)
            assert history.site_of("shop.db") == "lyon"
        await history.wait(80.0)
        assert not any(each.current.came_from for each in await VOLUMES.values(history.agent("lyon")))

    play(story, UNREPLICATED)


def test_a_checkpoint_restores_the_data_disk_of_a_vm_that_has_returned():
    async def story(history):
        paris = history.agent("paris")
        await call(paris, ENVIRONMENTS, partial(CheckpointVe, ve="shop"), ACTION_TIMEOUT_S)
        assert (await paris.call(requests.Migrate("shop.db", "lyon"))).ok
        assert (await history.agent("lyon").call(requests.Migrate("shop.db", "paris"))).ok
        history.calm_s["paris"], history.check_writes = 1e9, lambda: None
        history.volumes[0].allow(history.flushed)
        await call(paris, ENVIRONMENTS, partial(RestoreVe, ve="shop"), ACTION_TIMEOUT_S)
        assert "@" in (await VOLUMES.get(paris, "data+disk/")).current.origin
        assert (await DISKS.get(paris, "data")).vm == "shop.db"

    play(story)


def test_a_migration_says_if_scheduled_backups_end():
    async def schedule(agent):
        await VES.update(agent, "shop", lambda ve: replace(ve, tags=("prod",)))
        await SCHEDULES.put(agent, "/prod", TagSchedule("prod", Schedule()))

    async def add_target(agent):
        await TARGETS.put(agent, "nas", TargetRecord("nas", TargetAccess("/nonexistent", "")))

    async def story(history):
        paris = history.agent("paris")
        await schedule(paris), await add_target(paris)
        assert (
            "lyon makes no scheduled backup" in (await paris.call(requests.Migrate("shop.db", "lyon"))).note
        )
        await schedule(history.agent("lyon")), await add_target(history.agent("lyon"))
        assert not (await paris.call(requests.Migrate("shop.web", "lyon"))).note

    play(story)


async def checkpointed(agent):
    await call(agent, ENVIRONMENTS, partial(CheckpointVe, ve="shop"), ACTION_TIMEOUT_S)
    return [vm.id for vm in (await CHECKPOINTS.values(agent))[-1].ve.vms]


async def start_transfer(history, target="lyon/h5"):
    paris = history.agent("paris")
    moving = asyncio.create_task(paris.call(requests.Migrate("shop.db", target)))
    while target not in {row.migrating_to for row in await paris.call(requests.Ps())}:
        assert not moving.done(), moving.result()
        await asyncio.sleep(0.05)
    return moving


def test_a_transfer_allows_checkpoints_but_no_pause_of_the_target():
    async def story(history):
        history.luc.fleet.host("h5").receiving.capacity_mibps = 5.0
        assert (await history.agent("paris").call(requests.Migrate("shop.web", "lyon/h4"))).ok
        moving = await start_transfer(history)
        assert await checkpointed(history.agent("paris")) == ["shop.db"]
        with pytest.raises(LucError, match="is migrating"):
            await call(
                history.agent("lyon"),
                ENVIRONMENTS,
                partial(SwitchVe, ve="shop", event="pause"),
                ACTION_TIMEOUT_S,
            )
        assert (await moving).ok

    play(story)


def test_commands_wait_for_a_hand_over(monkeypatch):
    async def story(history):
        async def unsigned(context, site, request, _silence_s):
            return await coordinator.ask(
                Context(history.agent(site), context.caller, context.emit), site, request
            )

        monkeypatch.setattr(coordinator, "call_site", unsigned)
        paris, link = history.agent("paris"), history.luc.fleet.host("h5").receiving
        assert (await paris.call(requests.Migrate("shop.db", "lyon/h4"))).ok
        await history.wait(2.0)
        assert (await history.agent("lyon").call(requests.Migrate("shop.db", "paris"))).ok
        await history.wait(2.0)
        link.capacity_mibps = 1.0
        moving = await start_transfer(history)
        assert all(outcome.ok for outcome in await paris.call(requests.Stop("shop")))
        assert (await moving).ok
        assert not history.site_of("shop.db")

    play(story)


def test_a_vm_in_doubt_does_not_hold_up_the_checkpoints_of_others():
    async def story(history):
        await cut_at_the_commit(history)
        assert await checkpointed(history.agent("paris")) == ["shop.web"]

    play(story)


def test_a_cut_transfer_frees_both_sites_and_resumes_on_the_same_host():
    async def story(history):
        paris, lyon, target = history.agent("paris"), history.agent("lyon"), history.luc.fleet.host("h6")
        moving = await start_transfer(history, "lyon/h6")
        history.cut(SITES["lyon"])
        assert not (await moving).ok
        key = target.domains["shop.db"].crossing.key
        history.agents["h6"].runtime.deliver(HANDOVER, ArrivalBroken("shop.db", key, "paris"), "hypervisor")
        await history.wait(40.0)
        assert not target.domains
        assert [(await SPANS.get(agent, "shop")).moving for agent in (paris, lyon)] == [{}, {}]
        assert not (await VOLUMES.get(lyon, "data+disk/")).leftovers("another VE")
        history.luc.heal()
        await history.wait(40.0)
        assert (await paris.call(requests.Migrate("shop.db", "lyon"))).node == "lyon/h6"

    play(story)


def test_a_power_cut_during_an_arrival_does_not_keep_other_vms_down():
    async def story(history):
        assert (await history.agent("paris").call(requests.Migrate("shop.web", "nice"))).ok
        moving = await start_transfer(history, "nice/h7")
        history.calm_s["nice"] = 1e9
        history.luc.crash_host("h7")
        await history.wait(2.0)
        history.luc.repair_host("h7")
        assert not (await moving).ok
        await history.wait(60.0)
        assert history.site_of("shop.web") == "nice"

    play(story)


def test_a_refusal_names_the_next_step():
    async def story(history):
        paris = history.agent("paris")
        with pytest.raises(LucError, match="h5 is neither a site nor a host of paris"):
            await paris.call(requests.Migrate("shop.db", "h5"))

    play(story)


def test_the_site_link_measures_the_round_trip():
    async def story(history):
        rtt_s = await round_trip_s(history.agent("paris").sites, "lyon")
        assert 1000 * rtt_s == pytest.approx(history.luc.platform.between_rtt_ms, rel=0.3)

    play(story)


def test_the_name_of_a_departed_vm_is_free_once_the_site_has_left_the_ve():
    text = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\n'

    async def story(history):
        paris = history.agent("paris")
        assert (await paris.call(requests.Migrate("shop.db", "nice"))).ok
        await history.agent("nice").call(requests.Kill("shop.db"))
        await paris.call(requests.DetachPart("shop", "1"))
        await paris.call(requests.Run(parse_ve(text)))
        assert history.site_of("shop.db") == "paris"

    play(story, text)


def test_a_cancelled_migration_leaves_the_vm_at_its_source():
    async def story(history):
        context = Context(history.agent("paris"), Caller.local(0), lambda _event: asyncio.sleep(0))
        asyncio.get_running_loop().call_later(0.1, context.cancellation.abort.set)
        with pytest.raises(asyncio.CancelledError):
            await migrate(context, requests.Migrate("shop.db", "lyon"))
        assert history.site_of("shop.db") == "paris"
        await history.check_settled(SITES)

    play(story)


def test_dvms_uses_another_site_only_when_its_own_is_full():
    async def story(history):
        vms = [f"shop.vm{number}" for number in range(1, 5)]
        history.luc.fleet.set_demands((vm, 500.0) for vm in vms[:3])
        await history.wait(200.0)
        assert [*map(history.site_of, vms)] == ["paris"] * 4
        history.luc.fleet.set_demand(vms[3], 500.0)
        await history.wait(300.0)
        assert all(sites := [*map(history.site_of, vms)])
        assert sites.count("paris") == 3

    play(
        story,
        '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "vm"\ncount = 4\ncpu = 6\noverflow = true\n',
    )


def test_a_vm_moves_to_the_site_that_its_rule_names_after_a_cut():
    def ruled(ve):
        return replace(ve, vms=tuple(replace(vm, near="site:lyon") for vm in ve.vms))

    async def story(history):
        history.cut(SITES["lyon"])
        await VES.update(history.agent("paris"), "shop", ruled)
        for site in SITES:
            await SPANS.update(history.agent(site), "shop", lambda span: replace(span, ve=ruled(span.ve)))
        await history.wait(70.0)
        assert history.counts["near.refused"]
        history.luc.heal()
        await history.wait(120.0)
        assert {history.site_of("shop.web"), history.site_of("shop.db")} == {"lyon"}

    play(story)


def test_the_target_takes_only_vms_that_its_own_records_allow():
    async def story(history):
        paris, lyon = history.agent("paris"), history.agent("lyon")
        web = Machine.of((await SPANS.get(lyon, "shop")).spec("shop.web"))
        offer = Offer("shop.web", "0" * 32, "id", "1", web, "lyon", "", 0.0, 0, False)
        for changes, error in (
            ({"span_id": "other"}, "not shared"),
            ({"revision": "0"}, "has not finished"),
            ({"vm": "shop.miner"}, "has no VM"),
            ({"machine": replace(web, cpu=64)}, "other CPUs"),
            ({"host": "h9"}, "no reachable host"),
            ({"cpu_pct": 900.0}, "lacks CPU"),
        ):
            with pytest.raises(LucError, match=error):
                await paris.sites.call("lyon", OFFER, replace(offer, **changes), Accepted)
        with pytest.raises(LucError, match="already"):
            await lyon.sites.call("paris", OFFER, offer, Accepted)
        await DISKS.put(lyon, "data", namesake := DiskRecord(DataDisk("data", 1)))
        with pytest.raises(LucError, match="another disk"):
            await paris.call(requests.Migrate("shop.db", "lyon"))
        assert await DISKS.get(lyon, "data") == namesake
        await history.check_settled(SITES)

    play(story)


@pytest.mark.parametrize("near", ["users", "192.0.2.7"])
def test_a_vm_follows_traffic_to_another_site(near):
    async def story(history):
        report = TrafficReport(REPORT_S, (Flow("shop", 8080, "192.0.2.7", 0.005, 20, 2000),))
        for _ in range(int(800 / REPORT_S)):
            history.agent("lyon").runtime.deliver(NEAR, report, "links")
            await history.wait(REPORT_S)
        assert (history.site_of("shop.web"), history.site_of("shop.db")) == ("lyon", "paris")
        assert sum("it migrates from" in line for line in history.lines) == 1

    play(
        story, SHOP.replace('"web"', f'"web"\nnear = "{near}"') + '[[publish]]\nport = 8080\nto = "web:80"\n'
    )
