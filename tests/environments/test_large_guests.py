"""No fixed time decides over a guest: actions last while they make progress, and owners time shutdowns."""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Any

import pytest
from msgspec.structs import replace
from ve_stories import Story, environment

from lucos.api import requests
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.messages import ENVIRONMENTS, Evacuate, ManageVms, SwitchVe
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.hypervisors.timeouts import STANDSTILL_S
from lucos.model import Boot, Resources, Restart
from lucos.overlay import MembershipSettings
from lucos.resources.messages import HOST, Execute
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from support.asking import Client

DB = "shop.db"
LARGE_MIB = 512 * 1024
RATE_MIBPS = 500.0
PASS_S = LARGE_MIB / RATE_MIBPS
"""One pass over the memory: 17 minutes."""


class Servers(Story):
    """Hosts of 1 TiB. Their users ask through the operations of an agent."""

    def __init__(self, nodes: int = 2, **spec: Any) -> None:
        room = Resources(200.0, 2.0 * LARGE_MIB)
        hosts = tuple(HostPlan(f"h{n + 1}", "s1", room, link_mibps=RATE_MIBPS) for n in range(nodes))
        fleet = FleetSettings(disks_stay=True, save_mibps=RATE_MIBPS, store_mibps=RATE_MIBPS)
        seldom = MembershipSettings(period_s=2.0)
        self.luc = SimulatedCluster(1, Platform((SitePlan("s1"),), hosts), fleet=fleet, membership=seldom)
        self.luc.settle()
        self.client = Client(self.luc)
        ve = environment("shop", "db", memory_mib=LARGE_MIB, restart=Restart.ALWAYS)
        assert not self.run(replace(ve, vms=(replace(ve.vms[0], **spec),))).error

    def do(self, request: requests.Request[Any], at: str = "h1") -> tuple[Any, float]:
        """The result, and how long it took."""
        agent, began_s = SimulatedAgent(self.luc, at), self.luc.simulation.now_s
        return agent.run(agent.call(request)), self.luc.simulation.now_s - began_s

    def said(self, kind: str) -> list[str]:
        return [event.text for event in self.luc.simulation.events if event.kind == kind]


def test_a_large_guest_is_suspended_and_resumed() -> None:
    story = Servers()
    (slept,), took_s = story.do(requests.Suspend("shop"))
    assert (slept.ok, slept.state, slept.image) == (True, "sleeping", f"{DB}@1")
    assert took_s > 2 * PASS_S  # to the host's disk, then to the store
    (woken,), took_s = story.do(requests.Resume("shop"))
    assert woken.ok
    assert took_s > PASS_S
    assert story.where(DB)
    for step in ("saving", "storing", "loading"):
        assert any(f"{step} its memory: 50 % of 512.0 GiB, 500 MiB/s" in t for t in story.said("vm.progress"))
    assert not story.said("ve.waits")
    story.check()


@pytest.mark.slow
def test_a_large_guest_is_checkpointed_with_its_memory_and_restored() -> None:
    story = Servers()
    story.disk(DB).written = 1
    (kept,), took_s = story.do(requests.Checkpoint("shop", memory=True))
    assert kept.ok
    assert took_s > 2 * PASS_S
    story.disk(DB).written = 2
    (back,), took_s = story.do(requests.Restore("shop"))
    assert back.ok
    assert took_s > 2 * PASS_S
    assert story.disk(DB).written == 1
    story.check()


def test_a_large_guest_moves_when_its_host_reboots() -> None:
    story = Servers()
    host = story.where(DB)
    (moved,), took_s = story.do(requests.Evacuate(), at=host)
    assert (moved.ok, moved.state) == (True, "running")
    assert took_s > PASS_S
    assert story.where(DB) not in ("", host)
    story.check()


def test_a_large_guest_that_cannot_move_sleeps_through_the_reboot() -> None:
    story = Servers(nodes=1)
    (slept,), took_s = story.do(requests.Evacuate())
    assert (slept.ok, slept.state) == (True, "sleeping")
    assert took_s > PASS_S
    story.luc.stop_agent("h1")
    story.luc.fleet.crash_host("h1")
    story.luc.fleet.repair_host("h1")
    story.until(lambda: story.where(DB) == "h1", 2 * PASS_S)
    assert not story.said("vm.resume-failed")
    story.check()


def test_a_guest_is_saved_when_the_registry_shuts_down_before_its_host() -> None:
    story = Servers(nodes=1, memory_mib=64 * 1024)
    call = story.client.tell("h1", ENVIRONMENTS, Evacuate)
    story.pass_time(1.0)
    story.luc.registry.unavailable = True
    assert story.wait(call).outcomes[0].ok
    assert not story.said("lease.lost")  # it would have frozen QEMU in the middle of the save


def test_nobody_gets_the_memory_of_a_guest_that_is_being_resumed() -> None:
    story = Servers(nodes=1)
    story.do(requests.Suspend("shop"))
    story.client.tell("h1", ENVIRONMENTS, partial(SwitchVe, ve="shop", event="resume"))
    story.pass_time(60.0)
    assert story.run(environment("other", "db", memory_mib=LARGE_MIB + 1)).error
    assert not story.run(environment("other", "db", memory_mib=LARGE_MIB)).error


def test_guests_that_start_at_one_moment_do_not_get_the_same_memory() -> None:
    story = Servers(nodes=1)
    specs = [environment(name, "db", memory_mib=LARGE_MIB, restart=Restart.ALWAYS).vms[0] for name in "ab"]
    orders = [partial(Execute, action=Boot(spec.id, "h1"), cause="", spec=spec) for spec in specs]
    first, second = map(story.client.wait, [story.client.tell("h1", HOST, order) for order in orders])
    assert first.ok
    assert second.error.startswith("h1 has no room")


def test_a_suspend_that_stalls_fails_with_its_reason_and_the_guest_stays() -> None:
    story = Servers()
    story.luc.simulation.schedule(PASS_S / 2 + 3.0, lambda: story.luc.fleet.long.stalled.add(DB))
    (failed,), took_s = story.do(requests.Suspend("shop"))
    assert failed.error == "no progress for 300 s (saving its memory: 50 % of 512.0 GiB)"
    assert took_s == pytest.approx(PASS_S / 2 + STANDSTILL_S, abs=20.0)
    assert story.luc.fleet.where(DB)
    story.luc.fleet.long.stalled.clear()
    story.until(lambda: DB in story.luc.fleet.asleep(), 2 * PASS_S)  # the reconciler tries again
    story.check()


def test_a_suspend_fails_at_once_when_its_host_dies() -> None:
    story = Servers()
    host = story.where(DB)
    story.luc.simulation.schedule(ACTION_TIMEOUT_S + 100.0, lambda: story.luc.fleet.crash_host(host))
    (failed,), took_s = story.do(requests.Suspend("shop"), at="h1" if host == "h2" else "h2")
    assert failed.error == f"{host} is gone"
    assert took_s < ACTION_TIMEOUT_S + 130.0


# --- shutdowns -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("needs_s", "spec", "option_s", "ends_s", "cut"),
    [
        (180.0, {}, 0.0, 180.0, False),
        (inf, {}, 0.0, 600.0, True),
        (1200.0, {"shutdown_timeout_s": 1800.0}, 0.0, 1200.0, False),
        (inf, {"shutdown_timeout_s": 1800.0}, 20.0, 20.0, True),
    ],
)
def test_a_guest_gets_its_owners_time_to_shut_down(
    needs_s: float, spec: dict[str, float], option_s: float, ends_s: float, cut: bool
) -> None:
    story = Servers(**spec)
    story.luc.fleet.long.shutdowns_s[DB] = needs_s
    (stopped,), took_s = story.do(requests.Stop("shop", option_s))
    note = f"its power was cut: it had not shut down after {ends_s:g} s" if cut else ""
    assert (stopped.ok, stopped.note) == (True, note)
    assert took_s == pytest.approx(ends_s, abs=10.0)
    assert story.said("vm.shutdown") == [f"asked to shutdown: {note}".removesuffix(": ")]
    assert story.is_stopped()


def test_the_time_to_shut_down_changes_while_the_guest_runs() -> None:
    story = Servers()
    ve = story.records["ve/shop"]
    ve = replace(ve, vms=(replace(ve.vms[0], shutdown_timeout_s=30.0),))
    story.do(requests.Apply(ve, story.do(requests.Plan(ve))[0].plan))
    story.luc.fleet.long.shutdowns_s[DB] = inf
    assert story.do(requests.Stop(DB))[0][0].note.endswith("after 30 s")


def shutting_down(needs_s: float, target: str = "shop") -> tuple[Servers, str, int]:
    """Returns also the host that was asked, which is not that of the guest, and the call."""
    story = Servers(nodes=3)
    story.luc.fleet.long.shutdowns_s[DB] = needs_s
    other = "h1" if story.where(DB) != "h1" else "h2"
    call = story.client.tell(other, ENVIRONMENTS, partial(ManageVms, verb="shutdown", target=target))
    story.pass_time(30.0)
    return story, other, call


@pytest.mark.parametrize("target", ["shop", DB])
def test_kill_ends_a_guest_that_shuts_down(target: str) -> None:
    story, _, call = shutting_down(inf, target)
    assert "shop is being changed" in story.manage("shutdown", target, at="h3").error
    (killed,), took_s = story.do(requests.Kill(target), at="h3")
    assert killed.ok
    assert took_s < 10.0
    assert "luc kill" in story.wait(call).outcomes[0].note
    story.pass_time(30.0)
    assert story.is_stopped()


def test_rm_ends_a_guest_that_shuts_down() -> None:
    story, _, _ = shutting_down(inf)
    assert story.do(requests.Delete("shop"), at="h3")[0][0].ok
    assert story.nothing_remains()


def test_a_guest_keeps_its_time_when_the_host_that_stops_it_dies() -> None:
    story, asked, _ = shutting_down(180.0)
    story.luc.fleet.crash_host(asked)
    story.pass_time(140.0)
    assert story.where(DB)
    story.pass_time(60.0)
    assert story.is_stopped()
    assert story.said("vm.shutdown") == ["asked to shutdown"]


def test_a_host_that_reboots_waits_for_a_guest_that_shuts_down() -> None:
    story, _, call = shutting_down(180.0)
    assert story.wait(story.client.tell(story.where(DB), ENVIRONMENTS, Evacuate)).outcomes == ()
    assert not story.where(DB)
    assert story.wait(call).outcomes[0].ok
