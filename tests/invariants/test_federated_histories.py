"""The history of all operations in one to five autonomous sites, and faults that it must find."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from unittest.mock import AsyncMock, MagicMock

import pytest

from lucos.api import requests
from lucos.api.web import Role
from lucos.common.errors import LucError, Refused, UnknownObject, Unreachable
from lucos.environments.rename import workflow
from lucos.hypervisors.simulated.crossings import Crossings
from lucos.model.vefile import VeFile
from lucos.simulator.invariants.cluster import InvariantViolated
from lucos.sites.copies import origin
from lucos.sites.handover import cells as handover
from lucos.sites.spans import renames
from lucos.volumes.records import VOLUMES
from support.history.draws import Command
from support.history.federated import (
    LONG_CUT_S,
    LOST_AFTER_S,
    PATIENCE_S,
    FederatedBackend,
    simulate_shops,
    simulate_sites,
)
from support.history.observation import values_in
from support.history.site_agents import jump_wall_clock
from support.history.site_checks import CONTACT_S

pytestmark = pytest.mark.slow

TILL = '[ve]\nname = "a"\nimage = "mini"\n[[vm]]\nname = "x"\ncpu = 2\n'
SPANNING = TILL.replace("[[vm]]", 'sites = ["hq", "lyon"]\n[[vm]]') + '[[vm]]\nname = "y"\nsite = "lyon"\n'


def test_the_model_and_the_invariants_hold_in_all_sites(site_seed: int, record_property) -> None:
    history = simulate_sites(site_seed)
    record_property("counts", dict(history.counts))
    print(*history.lines, sep="\n")


def test_they_hold_if_most_commands_concern_several_sites(site_seed: int, record_property) -> None:
    record_property("counts", dict(simulate_shops(site_seed).counts))


@pytest.fixture
def sites():
    with ExitStack() as stack:
        yield FederatedBackend(0, stack, {"hq": 1, "lyon": 1})


def do(sites, site, request, back=()):
    (answer,) = sites.perform([Command(request, back=back, site=site, typed_in=site)], 0.0)
    assert answer.ok, answer.error
    sites.write()


def lose_lyon_for_60_days(sites):
    do(sites, "lyon", requests.Run(file=VeFile(TILL + '[reliability]\nstandby = "every 1 min to hq"')))
    sites.pass_time(60.0)
    sites.set_outage("lyon", "cut")
    sites.pass_time(LOST_AFTER_S)
    do(sites, "hq", requests.RecoverSite("lyon", "a", site_is_off=True), ["a.x"])
    do(sites, "hq", requests.CreateToken("next", Role.GOVERN))
    do(sites, "hq", requests.RemoveToken("admin"))
    jump_wall_clock(LONG_CUT_S)
    assert len(sites.fleet.running()["a.x"]) == 2
    sites.set_outage("lyon", "deaf")
    sites.pass_time(CONTACT_S + 10.0)


def test_a_recovered_vm_runs_once_when_its_old_site_can_only_call_out(sites):
    lose_lyon_for_60_days(sites)
    assert [*sites.fleet.running()["a.x"]] == ["h1"]


TAG, RENAME = requests.TagVe("a", add=("prod",)), requests.Rename("a", "b", restart=True)


def tombstones(sites):
    cells = (sites.luc.cell_of[host] for host in ("h1", "h2"))
    return [it.name for cell in cells for it in values_in(cell, VOLUMES) if it.handover]


@pytest.mark.parametrize("change", [RENAME, requests.Rename("a.x", "z", restart=True), requests.Delete("a")])
def test_a_tombstone_ends_with_the_name_of_its_vm(sites, change):
    do(sites, "hq", requests.Run(file=VeFile(SPANNING)))
    do(sites, "hq", requests.Migrate("a.x", "lyon"))
    assert tombstones(sites) == ["a.x"]
    do(sites, "hq", change)
    sites.pass_time(CONTACT_S)
    assert not tombstones(sites)
    assert not any("h1" in hosts for hosts in sites.fleet.running().values())


def test_a_ve_that_moves_whole_leaves_no_tombstone(sites):
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    do(sites, "hq", requests.Migrate("a", "lyon"))
    assert not tombstones(sites)


def cut_lyon_with_all_vms(sites):
    do(sites, "hq", requests.Run(file=VeFile(SPANNING)))
    do(sites, "hq", requests.Migrate("a", "lyon"))
    sites.set_outage("lyon", "cut")


def declare_lyon_lost_until_it_returns(sites):
    sites.pass_time(LOST_AFTER_S)
    do(sites, "hq", requests.DropSite("a", "lyon", lost=True))
    sites.set_outage("lyon", "")
    sites.pass_time(CONTACT_S)


def fail_to_rename(sites, site):
    with pytest.raises(LucError, match="a fault"):
        sites.ask(RENAME, site)


@pytest.mark.parametrize("changes", [[TAG], [RENAME], [TAG, RENAME]])
def test_a_lost_part_stops_although_it_has_left_its_other_sites_meanwhile(sites, changes):
    cut_lyon_with_all_vms(sites)
    for change in changes:
        do(sites, "lyon", change)
    assert sites.fleet.running()
    declare_lyon_lost_until_it_returns(sites)
    assert not sites.fleet.running()


def test_a_lost_part_stops_although_its_rename_was_rolled_back(sites, monkeypatch):
    cut_lyon_with_all_vms(sites)
    monkeypatch.setattr(workflow, "_shut_down", AsyncMock(return_value="a fault"))
    fail_to_rename(sites, "lyon")
    assert sites.fleet.running()
    declare_lyon_lost_until_it_returns(sites)
    assert not sites.fleet.running()


def test_a_lost_part_stops_although_the_verdict_came_amid_an_interrupted_rename(sites, monkeypatch):
    cut_lyon_with_all_vms(sites)
    do(sites, "lyon", TAG)
    with monkeypatch.context() as patch:
        patch.setattr(workflow, "move_records", AsyncMock(side_effect=Unreachable("a fault")))
        fail_to_rename(sites, "lyon")
        declare_lyon_lost_until_it_returns(sites)
    sites.pass_time(600.0)
    assert any(event.kind == "ve.renamed" for event in sites.observe()[1])
    assert not sites.fleet.running()


def test_a_lost_part_stops_although_only_it_has_the_new_name(sites, monkeypatch):
    do(sites, "hq", requests.Run(file=VeFile(SPANNING)))
    monkeypatch.setattr(renames, "ask", AsyncMock(side_effect=Unreachable("a fault")))
    fail_to_rename(sites, "hq")
    sites.set_outage("lyon", "cut")
    assert {*sites.fleet.running()} == {"a.x", "b.y"}
    declare_lyon_lost_until_it_returns(sites)
    assert {*sites.fleet.running()} == {"a.x"}


def test_a_replacement_gets_the_copy_of_a_shop_that_was_lost_before_its_turn(monkeypatch):
    monkeypatch.setattr("lucos.sites.replacement.controller.PROFILE_AGE_S", 1e6)
    with ExitStack() as stack:
        sites = FederatedBackend(0, stack, {"hq": 1, "lyon": 1, "nice": 1})
        run = requests.Run(file=VeFile(TILL + '[reliability]\nstandby = "every 1 min to nice"'))
        do(sites, "lyon", run)
        sites.ask(requests.ProtectVe("a", site="lyon"))
        sites.pass_time(60.0)
        sites.set_outage("lyon", "off")
        sites.pass_time(LOST_AFTER_S)
        assert "nice" in str(sites.ask(requests.ReplaceSite("lyon")))


def test_a_site_that_ignores_a_recovery_is_found(sites, monkeypatch):
    managed = origin.managed

    async def without_stops(context, order, names):
        return [] if "verb" in order.keywords else await managed(context, order, names)

    monkeypatch.setattr(origin, "managed", without_stops)
    with pytest.raises(InvariantViolated, match="invariant 10 broken"):
        lose_lyon_for_60_days(sites)


def test_a_move_without_the_last_flushed_block_is_found(sites, monkeypatch):
    monkeypatch.setattr(Crossings, "_copy", lambda *_: None)
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    with pytest.raises(InvariantViolated, match="invariant 9 broken"):
        do(sites, "hq", requests.Migrate("a", "lyon"))


def test_a_move_waits_for_a_checkpoint_that_begins_after_its_offer(sites, monkeypatch):
    def checkpoint_first(crossings, *arguments):
        monkeypatch.setattr(Crossings, "send", send)
        domain.uploading = True
        sites.simulation.schedule(10.0, lambda: setattr(domain, "uploading", False))
        crossings.send(*arguments)

    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    (domain,), send = sites.fleet.lives("a.x"), Crossings.send
    monkeypatch.setattr(Crossings, "send", checkpoint_first)
    do(sites, "hq", requests.Migrate("a", "lyon"))


def test_a_move_back_does_not_claim_a_vm_that_is_given_away(sites, monkeypatch):
    async def lost(*_):
        raise Unreachable("the line is down")

    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    monkeypatch.setattr("lucos.sites.handover.protocol.learn", lost)
    assert "stays paused" in sites.ask(requests.Migrate("a", "lyon")).error
    for home in ("hq", "h1"):
        with pytest.raises(Refused, match="has migrated to the site lyon"):
            sites.ask(requests.Migrate("a", home))


def test_the_share_of_a_full_quota_follows_its_ve(sites, monkeypatch):
    library = MagicMock()  # simulated hosts have no image library
    library.catalogue.resolve.return_value.version.size_bytes = 0
    monkeypatch.setattr("lucos.access.owners.stock.open_images", lambda _config: library)

    def shares():
        return {share.site: share.cpus for share in sites.ask(requests.Quotas())[0].shares if share.cpus}

    sites.ask(requests.CreateToken("anna", Role.OPERATE))
    sites.ask(requests.SetQuota("token:anna", cpus=2, shares={"hq": 1}))
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    do(sites, "hq", requests.Give(name="a", owner="token:anna"))
    assert shares() == {"hq": 2}
    do(sites, "hq", requests.Migrate("a", "lyon"))
    assert shares() == {"lyon": 2}


def test_a_site_of_one_host_detaches_a_replicated_disk(sites):
    text = TILL + 'durability = "replicated"\n[[disk]]\nname = "d"\nvm = "x"\nsize_gib = 1\n'
    do(sites, "lyon", requests.Run(file=VeFile(text)))
    for request in (requests.DetachDisk("d"), requests.AttachDisk("d", "a.x"), requests.Stop("a")):
        do(sites, "lyon", request)
    do(sites, "lyon", requests.DetachDisk("d"))


@pytest.mark.parametrize(("hosts", "cause"), [(1, "no other host"), (2, "gather")])
def test_a_drain_that_cannot_succeed_ends_with_the_cause(hosts, cause, monkeypatch):
    monkeypatch.setattr("lucos.agent.operations.nodes.IDLE_S", 2 * PATIENCE_S)
    text = TILL + '[[vm]]\nname = "y"\n[constraints]\nplasma = "gather({x, y});"'
    with ExitStack() as stack:
        sites = FederatedBackend(0, stack, {"hq": hosts})
        do(sites, "hq", requests.Run(file=VeFile(text)))
        (host,) = sites.fleet.running()["a.x"]
        (answer,) = sites.perform([Command(requests.Drain(host), site="hq", typed_in="hq")], 0.0)
        assert cause in answer.error


@pytest.mark.parametrize("typed_in", ["hq", "lyon"])
def test_checkpoints_are_found_in_a_site_that_the_vms_have_left(sites, typed_in):
    def listed():
        return [(row.ve, row.note) for row in sites.ask(requests.Checkpoints("a"), typed_in)]

    do(sites, "hq", requests.Run(file=VeFile(SPANNING)))
    do(sites, "hq", requests.Checkpoint("a", "both"))
    do(sites, "hq", requests.Migrate("a.y", "hq"))
    do(sites, "hq", requests.Checkpoint("a", "hq only"))
    do(sites, "hq", requests.Migrate("a", "lyon"))
    assert sorted(listed()) == [("a", "both"), ("hq/a", "both"), ("hq/a", "hq only")]
    sites.ask(requests.Forget("a", 1), typed_in)
    with pytest.raises(UnknownObject) as refusal:
        sites.ask(requests.Forget("a", 2), typed_in)
    assert "luc checkpoint rm hq/a 2" in refusal.value.hint
    sites.ask(requests.Forget("hq/a", 2), typed_in)
    assert not listed()


def test_a_spanning_ve_ends_when_its_last_vm_has_left_the_trash():
    def parts_after(site, *commands):
        for request in commands:
            do(sites, site, request)
        sites.pass_time(150.0)
        sites.observe()
        return sites.layout.places.get("a", [])

    with ExitStack() as stack:
        sites = FederatedBackend(0, stack, {"hq": 1, "lyon": 1, "nice": 1})
        do(sites, "hq", requests.Run(file=VeFile(SPANNING)))
        do(sites, "hq", requests.AddSite("a", "nice"))
        assert parts_after("hq", requests.Delete("a.x"), requests.Discard("")) == sites.sites
        assert parts_after("lyon", requests.Delete("a.y")) == sites.sites
        do(sites, "lyon", requests.Undo("a"), ["a.y"])
        assert parts_after("lyon", requests.Delete("a.y"), requests.Discard("")) == []
        do(sites, "hq", requests.Run(file=VeFile(SPANNING)), ["a.x", "a.y"])


def test_a_migration_that_waits_for_the_same_migration_succeeds(sites, monkeypatch):
    monkeypatch.setattr("lucos.resources.vm_orders.Wait.pause_s", lambda *_: 600.0)  # outlasts the span
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    command = Command(requests.Migrate("a", "lyon"), site="hq", typed_in="hq")
    assert [answer.error for answer in sites.perform([command, command], 2.0)] == ["", ""]


@pytest.mark.parametrize("keep_disks", [False, True])
def test_a_migrated_vm_keeps_its_checkpoints_when_the_vm_that_stayed_is_removed(sites, keep_disks):
    do(sites, "hq", requests.Run(file=VeFile(TILL + '[[vm]]\nname = "y"\n')))
    writes = sites.invariants["hq"].latest["a.y"].writes
    do(sites, "hq", requests.Checkpoint("a", "both"))
    do(sites, "hq", requests.Migrate("a.y", "lyon"))
    do(sites, "hq", requests.Delete("a.x", keep_disks))
    (trashed,) = sites.invariants["hq"].lineages["a.x"].trash
    do(sites, "hq", requests.Discard(trashed.id))
    sites.pass_time(150.0)
    (row,) = sites.ask(requests.Checkpoints("a"), "lyon")
    do(sites, "lyon", requests.Restore("a", row.number), ["a.x", "a.y"])
    assert sites.invariants["lyon"].began["a.y"] == writes


def test_a_checkpoint_that_arrives_beside_a_drained_host_has_two_copies():
    with ExitStack() as stack:
        sites = FederatedBackend(0, stack, {"hq": 1, "lyon": 2})
        do(sites, "hq", requests.Run(file=VeFile(TILL + '[[vm]]\nname = "y"\n')))
        do(sites, "hq", requests.Checkpoint("a", "both"))
        do(sites, "hq", requests.Delete("a.y"))
        do(sites, "lyon", requests.Drain("h2"))
        do(sites, "hq", requests.Migrate("a", "lyon"))
        lyon = sites.invariants["lyon"]
        assert [*map(lyon.survives_a_loss, lyon.sealed_disks())] == [True, True]
        do(sites, "lyon", requests.Drain("h2"))
        assert [*map(lyon.survives_a_loss, lyon.sealed_disks())] == [True, True]


def test_a_data_disk_migrates_with_its_own_tags(sites):
    do(sites, "hq", requests.Run(file=VeFile(TILL + '[[disk]]\nname = "d"\nvm = "x"\nsize_gib = 1\n')))
    do(sites, "hq", requests.TagVe("a", ("prod",)))
    do(sites, "hq", requests.TagDisk("d", ("sales",)))
    do(sites, "hq", requests.Migrate("a", "lyon"))
    assert sites.observe()[0].disks["d"].tags == ("sales",)


def test_a_migration_waits_for_an_apply_that_attaches_a_disk(sites):
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    file = VeFile(TILL + '[[vm]]\nname = "y"\n[[disk]]\nname = "d"\nvm = "x"\nsize_gib = 1\n')
    proposal = sites.ask(requests.Plan(file=file))
    apply = requests.Apply(file=file, plan=proposal.plan, revision=proposal.revision)
    both = [Command(it, site="hq", typed_in="hq") for it in (apply, requests.Migrate("a", "lyon"))]
    assert [answer.error for answer in sites.perform(both, 0.1)] == ["", ""]


def test_a_ve_that_has_just_left_does_not_pass_its_name_to_a_vm(sites):
    do(sites, "hq", requests.Run(file=VeFile(TILL)))
    do(sites, "hq", requests.Clone("a", "x"))
    do(sites, "hq", requests.Migrate("x", "lyon"))
    with pytest.raises(UnknownObject, match="ambiguous"):
        sites.ask(requests.Kill("x"))
    do(sites, "lyon", requests.Delete("x"))
    sites.pass_time(150.0)
    do(sites, "hq", requests.Kill("x"))


def test_a_stopped_ve_migrates_to_its_own_site_without_a_fault(sites):
    do(sites, "lyon", requests.Run(file=VeFile(TILL)))
    do(sites, "lyon", requests.Stop("a"))
    assert sites.ask(requests.Migrate("a", "lyon"), "lyon").note == "it is in lyon already"


def test_a_stopped_vm_migrates_although_its_standby_copy_uploads_its_disk_meanwhile(sites, monkeypatch):
    send_stopped = handover.cargo.send_stopped

    async def slowly(*arguments):
        await send_stopped(*arguments)
        await asyncio.sleep(120.0)

    monkeypatch.setattr(handover.cargo, "send_stopped", slowly)
    do(sites, "hq", requests.Run(file=VeFile(TILL + '[reliability]\nstandby = "every 1 min to lyon"')))
    sites.pass_time(20.0)
    do(sites, "hq", requests.Stop("a"))
    do(sites, "hq", requests.Migrate("a", "lyon"))
    do(sites, "lyon", requests.Start("a"))


def test_a_stopped_vm_keeps_its_data_disk_during_its_migration(sites, monkeypatch):
    send_stopped = handover.cargo.send_stopped

    async def then_detach(*arguments):
        await send_stopped(*arguments)
        with pytest.raises(LucError, match="migrating"):
            await sites.federation.agents["h1"].submit(requests.DetachDisk("d"))

    monkeypatch.setattr(handover.cargo, "send_stopped", then_detach)
    do(sites, "hq", requests.Run(file=VeFile(TILL + '[[disk]]\nname = "d"\nvm = "x"\nsize_gib = 1\n')))
    do(sites, "hq", requests.Stop("a"))
    do(sites, "hq", requests.Migrate("a", "lyon"))
