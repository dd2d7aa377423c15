"""What the page gets from a simulated cluster, in virtual time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
import pytest

from lucos.api import requests
from lucos.api.requests import HostWindow, LoadHistory, Overview, VmWindow
from lucos.common.errors import Forbidden, UnknownObject
from lucos.control.roster import Named
from lucos.model import Restart
from lucos.monitoring.overview import history
from lucos.monitoring.overview.history import History, Load
from lucos.monitoring.overview.watcher import IDLE_S, WAIT_S
from lucos.resources.messages import TakeSnapshot
from lucos.simulator.cluster import SimulatedCluster
from lucos.simulator.inputs.scenario_files import load_runs, scenario_path
from lucos.simulator.run import ClusterRun
from lucos.simulator.served.agent import ServedAgent


def story(told: Callable[[ServedAgent], Awaitable[None]]) -> Callable[[Path], None]:
    """Three hosts on two sites. `web2` runs on h2, `web10` on h3, and `db` is stopped."""

    async def tell(agent: ServedAgent) -> None:
        for name, node in (("web2", "h2"), ("web10", "h3")):
            if (await agent.call(requests.Launch("mini", name))).nodes != (node,):
                await agent.call(requests.Migrate(f"{name}.{name}", node))
        await agent.call(requests.Launch("mini", "db"))
        await agent.call(requests.Stop("db"))
        await told(agent)

    def test(tmp_path: Path) -> None:
        luc = SimulatedCluster.small(1, 3, sites=2)
        luc.settle()
        agent = ServedAgent(luc, tmp_path)
        agent.run(tell(agent))

    return test


async def names(agent: ServedAgent, request: VmWindow) -> list[str]:
    return [row.ve for row in (await agent.call(request)).rows]


@story
async def test_windows_are_searched_filtered_and_sorted(agent: ServedAgent) -> None:
    await agent.call(requests.TagVe("web10", add=("prod",)))
    for request, expected in {
        VmWindow(): ["db", "web2", "web10"],
        VmWindow(1, 1): ["web2"],
        VmWindow(7): [],
        VmWindow(search="WEB h3"): ["web10"],
        VmWindow(search=".*"): [],
        VmWindow(state="stopped"): ["db"],
        VmWindow(tags=("prod",)): ["web10"],
        VmWindow(site="s2"): ["web2"],
        VmWindow(node="h3"): ["web10"],
        VmWindow(ve="db"): ["db"],
        VmWindow(sort="state", descending=True): ["db", "web10", "web2"],
    }.items():
        assert await names(agent, request) == expected, request
    hosts = await agent.call(HostWindow(count=1, site="s1", sort="memory", descending=True))
    assert (hosts.total, [row.name for row in hosts.rows]) == (2, ["h3"])
    await agent.call(requests.Pause("web2"))
    assert await names(agent, VmWindow(state="paused", fresh=True)) == ["web2"]


@story
async def test_callers_share_a_survey_that_ends_when_nobody_looks(agent: ServedAgent) -> None:
    asked = []

    def observe(_time_s: float, to: str, sender: str, message: object) -> None:
        if isinstance(message, TakeSnapshot) and "/api" in sender:
            asked.append(to)

    agent.luc.simulation.observers.append(observe)
    await asyncio.gather(*(agent.call(Overview()) for _ in range(20)))
    assert len(asked) == 3
    await asyncio.sleep(IDLE_S + 5)
    await agent.call(requests.Start("db"))
    asked.clear()
    await asyncio.sleep(10)
    assert not asked
    assert (await agent.call(Overview())).states["running"] == 3


@story
async def test_a_silent_host_delays_no_answer_and_its_vms_stay(agent: ServedAgent) -> None:
    await agent.call(Overview())
    agent.luc.crash_host("h3")
    agent.luc.registry.cut_off.add("h1")
    simulation, seen = agent.luc.simulation, {}
    for _ in range(80):
        await asyncio.sleep(0.25)
        before_s = simulation.now_s
        *_, row = rows = (await agent.call(VmWindow())).rows
        assert (simulation.now_s, len(rows), row.node) == (before_s, 3, "h3")
        seen[row.state] = row.trouble
    assert seen == {"running": "", "unknown": "its host h3 does not answer", "lost": "its host h3 is dead"}
    concerns = [each.subject for each in (await agent.call(Overview())).concerns]
    assert concerns[:2] == ["registry", "h3"]
    assert "web10.web10" in concerns


@story
async def test_a_host_that_membership_has_forgotten_is_dead_until_it_is_removed(agent: ServedAgent) -> None:
    for name in ("h3", "h4"):
        await agent.roster.claim(name, Named(name, "192.0.2.4"))
    seen = await agent.call(Overview())
    assert (seen.totals.hosts_down, seen.concerns[0].subject) == (1, "h4")
    assert (await agent.call(requests.Info("@h4"))).row.status == "dead"
    await agent.roster.remove("h4", "h1", 0.0)
    await asyncio.sleep(3)
    assert (await agent.call(Overview())).totals.hosts_down == 0
    with pytest.raises(UnknownObject):
        await agent.call(requests.Info("@h4"))


@story
async def test_the_first_look_waits_for_no_dead_host_and_no_registry(agent: ServedAgent) -> None:
    agent.luc.crash_host("h3")
    agent.luc.registry.cut_off.add("h1")
    before_s = agent.luc.simulation.now_s
    seen = await agent.call(Overview())
    assert agent.luc.simulation.now_s - before_s < WAIT_S
    assert (seen.totals.hosts_down, seen.states["running"], seen.concerns[0].kind) == (1, 1, "registry")


@story
async def test_a_move_shows_with_its_reason_and_takes_no_history_away(agent: ServedAgent) -> None:
    recording = asyncio.create_task(agent.record_loads())
    await asyncio.sleep(1)
    recording.cancel()
    earlier = (await agent.call(Overview())).moves
    moving = asyncio.create_task(agent.call(requests.Migrate("web2.web2", "h1")))
    await asyncio.sleep(0.2)
    move = (await agent.call(Overview(fresh=True))).moves[0]
    assert (move.state, move.source, move.destination, move.why) == ("moving", "h2", "h1", "asked to migrate")
    await moving
    await asyncio.sleep(3)
    move, *rest = (await agent.call(Overview())).moves
    assert (move.state, move.vm, rest) == ("done", "web2.web2", earlier)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", partial(float, time.time() + 60))
        assert {*(await agent.call(LoadHistory("web2.web2"))).cpu_capacity_pct} == {None, 100}
        assert sum(filter(None, (await agent.call(LoadHistory())).cpu_capacity_pct)) == 600


@story
async def test_the_restart_of_a_lost_vm_shows_among_the_moves(agent: ServedAgent) -> None:
    shop = await agent.call(requests.Launch("mini", "shop", restart=Restart.ON_FAILURE))
    if shop.nodes != ("h3",):
        await agent.call(requests.Migrate("shop.shop", "h3"))
    await asyncio.sleep(30)
    agent.luc.crash_host("h3")
    await asyncio.sleep(120)
    for answers in (agent.overview.answers(shop.owner, {shop.owner: {"shop": 0.0}}).overview, agent.call):
        move = (await answers(Overview())).moves[0]
        assert (move.vm, move.state) == ("shop.shop", "restart")
        assert "starts again" in move.detail


@story
async def test_a_new_vm_has_not_the_past_of_an_earlier_one(agent: ServedAgent) -> None:
    recording = asyncio.create_task(agent.record_loads())
    await asyncio.sleep(1)
    recording.cancel()
    await agent.call(requests.Stop("web10"))
    await agent.call(requests.Migrate("web2.web2", "h1"))
    await agent.call(requests.Delete("web2"))
    since_s = time.time()
    owner = (await agent.call(requests.Launch("mini", "web2"))).owner
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time", partial(float, time.time() + 60))
        assert any((await agent.call(LoadHistory("web10.web10"))).cpu_capacity_pct)
        assert not any((await agent.call(LoadHistory("web2.web2"))).cpu_capacity_pct)
    assert not (await agent.overview.answers(owner, {owner: {"web2": since_s}}).overview(Overview())).moves


@story
async def test_an_owner_sees_nothing_of_others(agent: ServedAgent) -> None:
    await agent.call(requests.Migrate("web2.web2", "h1"))
    owner = (await agent.call(VmWindow())).rows[0].owner
    held = dict.fromkeys(("web2", "web10", "db"), 0.0)
    own, other = agent.overview.answers(owner, {owner: held}), agent.overview.answers("anna", {"anna": held})
    assert ((await own.vms(VmWindow())).total, (await other.vms(VmWindow())).total) == (3, 0)
    assert {move.why for move in (await own.overview(Overview())).moves} == {""}
    assert b"web" not in msgspec.json.encode(await other.overview(Overview()))
    assert not (await own.hosts(HostWindow())).rows
    with pytest.raises(UnknownObject):
        await other.loads(LoadHistory("web2.web2"))
    with pytest.raises(Forbidden):
        await other.loads(LoadHistory(node="h1"))


def test_the_overview_of_hosts_beyond_the_view_is_no_larger(tmp_path: Path) -> None:
    sizes = []
    for hosts in (10, 150):
        (run,) = load_runs(scenario_path("demo"), [f"hosts={hosts}"], None, [])
        (folder := tmp_path / str(hosts)).mkdir()
        agent = ServedAgent(ClusterRun(run.scenario, 1, steered=True).luc, folder)
        agent.luc.simulation.run(1.0)
        seen = agent.run(agent.call(Overview()))
        assert (seen.totals.vms, agent.whole) == (10 * hosts, hosts == 10)
        sizes.append(len(msgspec.json.encode(seen)))
    assert sizes[1] < 2 * sizes[0]


def test_a_history_has_means_and_gaps_and_a_fixed_size() -> None:
    kept = History()
    for time_s, cpu_pct in ((3600, 90), (3615, 90), (7200, 10), (7205, 30), (7230, 50)):
        kept.add("vm", time_s, Load(cpu_pct, 0, 0, 0, 0))
    assert [step[:1] for step in kept.read("vm", "hour", 7230)[-3:]] == [(20,), (), (50,)]
    assert [step[:1] for step in kept.read("vm", "week", 7230)[-3:]] == [(), (90,), (30,)]
    for number in range(history.SUBJECTS_MAX):
        kept.add(str(number), 7230, Load(0, 0, 0, 0, 0))
    assert sum(map(len, kept.rings.values())) == history.SUBJECTS_MAX * history.RINGS_BYTES
    assert not kept.read("vm", "hour", 7230)
