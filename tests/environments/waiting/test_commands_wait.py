"""Commands that meet other work on their VMs wait for it, or make it yield."""

from __future__ import annotations

from functools import partial

import pytest
from msgspec.structs import replace
from ve_stories import Story

from lucos.actors import address
from lucos.environments.messages import (
    ENVIRONMENTS,
    CheckpointVe,
    ForUser,
    ManageVms,
    MoveVm,
    SwitchVe,
    Withdraw,
)
from lucos.hypervisors.simulated.disks import Disks
from lucos.model import Constraint, Migrate, Restart
from lucos.resources.messages import HOST, Execute, SetDraining

COPY_S = 200.0
COMMANDS = {
    "stop": partial(ManageVms, verb="shutdown", target="shop"),
    "pause": partial(ManageVms, verb="pause", target="shop"),
    "checkpoint": partial(CheckpointVe, ve="shop"),
    "suspend": partial(SwitchVe, ve="shop", event="suspend"),
}


@pytest.fixture
def story(monkeypatch):
    """shop.db runs on h2, shop.web on h4. A migration copies disks for `COPY_S`."""
    story, announce = Story(5), Disks.announce
    rules = Constraint("ban", ("shop.db",), ("h4", "h5")), Constraint("fence", ("shop.web",), ("h4", "h5"))
    story.started("shop", "db", "web", rules=rules, restart=Restart.ON_FAILURE)
    assert succeeded(story.move("shop.db", "h2"))
    assert succeeded(story.move("shop.web", "h4"))
    story.pass_time(10.0)
    monkeypatch.setattr(Disks, "announce", lambda *arguments: announce(*arguments) + COPY_S)
    return story


def ask(story, request, at="h1", *, automatic=False):
    call = story.client.tell(at, ENVIRONMENTS, lambda c: ForUser("ada", request(c), automatic=automatic))
    story.pass_time(3.0)
    return call


def migrate(story, node="h3", at="h1"):
    return ask(story, partial(MoveVm, vm="shop.db", node=node), at)


def balance(story):
    order = partial(Execute, action=Migrate("shop.db", "h2", "h3"), cause="h2 is overloaded")
    return story.client.tell("h2", HOST, order)


def succeeded(answer):
    assert not answer.error
    return answer.outcomes and all(outcome.ok for outcome in answer.outcomes)


def waits(story):
    return {event.text for event in story.luc.simulation.events if event.text.startswith("waiting: ")}


@pytest.mark.parametrize("command", COMMANDS)
def test_the_schedulers_migration_yields(story, command):
    migration = balance(story)
    story.pass_time(10.0)
    assert succeeded(story.wait(ask(story, COMMANDS[command])))
    assert "aborted" in story.client.wait(migration).error
    story.check()


@pytest.mark.parametrize("command", COMMANDS)
def test_a_migration_that_starts_after_the_commands_survey_yields_too(story, command):
    migrations = []

    def race(_now_s, to, sender, message):
        locked = story.luc.registry.records["ve/shop"].holder
        if (
            locked
            and sender == address("h2", HOST)
            and type(message).__name__ == "Snapshot"
            and not migrations
        ):
            migrations.append(balance(story))

    story.luc.simulation.observers.append(race)
    assert succeeded(story.wait(ask(story, COMMANDS[command])))
    assert "aborted" in story.client.wait(migrations[0]).error


@pytest.mark.parametrize("command", COMMANDS)
def test_a_command_waits_for_another_users_migration_and_says_so(story, command):
    migration = migrate(story, at="h5")
    assert succeeded(story.wait(ask(story, COMMANDS[command])))
    assert succeeded(story.wait(migration))
    assert waits(story) == {"waiting: shop.db is migrating to h3"}
    story.check()


def test_a_scheduled_checkpoint_aborts_nothing(story):
    migration = balance(story)
    story.pass_time(10.0)
    assert succeeded(story.wait(ask(story, COMMANDS["checkpoint"], automatic=True)))
    assert story.client.wait(migration).ok


def test_a_checkpoint_waits_for_a_drain(story):
    story.client.ask("h2", HOST, partial(SetDraining, draining=True))
    story.pass_time(20.0)
    assert succeeded(story.wait(ask(story, COMMANDS["checkpoint"])))
    assert story.where("shop.db") != "h2"
    assert "migration.failed" not in story.kinds("shop.db")


def test_commands_continue_in_the_order_of_their_arrival(story):
    calls = [migrate(story)]
    calls += [ask(story, COMMANDS["checkpoint"]), migrate(story, "h1"), ask(story, COMMANDS["stop"])]
    assert all(succeeded(story.wait(call)) for call in calls)
    assert [call for call in story.client.answers if call in calls] == calls


def test_a_start_does_not_overtake_a_waiting_stop(story):
    calls = (
        migrate(story),
        ask(story, COMMANDS["stop"]),
        ask(story, partial(SwitchVe, ve="shop", event="start")),
    )
    assert all(succeeded(story.wait(call)) for call in calls)
    assert story.where("shop.db")


def test_a_migration_for_power_saving_yields(story):
    migration = ask(story, partial(MoveVm, vm="shop.db", node="h3"), automatic=True)
    assert succeeded(story.wait(ask(story, COMMANDS["checkpoint"])))
    assert "a command goes first" in story.wait(migration).outcomes[0].error


def test_a_waiting_command_outlasts_an_outage_of_the_registry(story):
    migrate(story)
    checkpoint = ask(story, COMMANDS["checkpoint"], at="h5")
    story.pass_time(30.0)
    story.luc.registry.cut_off.add("h5")
    story.pass_time(30.0)
    story.luc.registry.cut_off.clear()
    assert succeeded(story.wait(checkpoint))
    assert "waiting: the registry does not answer" in waits(story)


def test_a_cancelled_command_never_runs(story):
    migration, stop = migrate(story), ask(story, COMMANDS["stop"])
    story.client.tell("h1", ENVIRONMENTS, lambda _: Withdraw(stop))
    assert story.wait(stop).error == "cancelled while shop.db is migrating to h3"
    assert succeeded(story.wait(migration))
    story.pass_time(30.0)
    assert story.where("shop.db") == "h3"


def test_a_kill_waits_for_nobody(story):
    migration = migrate(story)
    ask(story, COMMANDS["checkpoint"])
    assert succeeded(story.wait(ask(story, partial(ManageVms, verb="kill", target="shop"))))
    assert "aborted: asked to kill" in story.wait(migration).outcomes[0].error


def test_a_waiting_command_delays_no_failover(story):
    migration, checkpoint = migrate(story), ask(story, COMMANDS["checkpoint"])
    story.luc.crash_host("h4")
    story.until(lambda: story.where("shop.web") == "h5", 40.0)
    assert migration not in story.client.answers
    assert succeeded(story.wait(checkpoint))


def test_a_migration_ends_when_its_destination_stays_silent(story):
    migration = migrate(story)
    story.luc.simulation.nodes["h3"].crash()
    assert "h3 has not answered for 45 s" in story.wait(migration).outcomes[0].error
    assert story.where("shop.db") == "h2"


@pytest.mark.parametrize("command", [COMMANDS["checkpoint"], partial(COMMANDS["stop"], store=True)])
@pytest.mark.parametrize("cut", ["h1", "h2"])
def test_an_upload_outlasts_a_cut_of_its_host_or_of_the_commands_host(command, cut):
    story = Story()
    story.started("shop", "db", rules=(Constraint("fence", ("shop.db",), ("h2",)),))
    story.luc.fleet.disks._settings = replace(story.luc.fleet.settings, upload_mibps=1.0)
    story.disk("shop.db").written += 100
    call = ask(story, command)
    story.pass_time(20.0)
    story.luc.cut([cut])
    story.pass_time(30.0)
    story.luc.heal()
    assert succeeded(story.wait(call))
    assert waits(story)


@pytest.mark.parametrize("cut", ["h1", "h2", "h3"], ids=["coordinator", "source", "destination"])
def test_a_long_migration_continues_after_a_cut_of_minutes(monkeypatch, cut):
    story, announce = Story(), Disks.announce
    story.started("shop", "db")
    assert succeeded(story.move("shop.db", "h2"))
    monkeypatch.setattr(Disks, "announce", lambda *arguments: announce(*arguments) + 2 * COPY_S)
    migration = migrate(story)
    story.pass_time(COPY_S)
    story.luc.cut([cut])
    story.pass_time(150.0)
    story.luc.heal()
    story.until(lambda: migration in story.client.answers, 4 * COPY_S)
    assert succeeded(story.wait(migration))
    assert story.where("shop.db") == "h3"
    story.check()


def test_a_resume_after_a_stop_names_the_command_that_boots(story):
    assert succeeded(story.manage("shutdown", "shop"))
    notes = [outcome.note for outcome in story.manage("unpause", "shop").outcomes]
    assert notes == [f"it is stopped; luc start shop.{vm} boots it" for vm in ("db", "web")]
