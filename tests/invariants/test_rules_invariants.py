"""The invariants under the admin's rules, which change while hosts fail and owners change their VEs."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import msgspec
import pytest

from lucos.environments.cluster_rules.messages import ApplyRules, PlanRules
from lucos.environments.messages import ENVIRONMENTS
from lucos.model.rules.script import RulesChange
from lucos.model.rules.terms import Bar
from lucos.simulator.run import ClusterRun
from lucos.simulator.scenario import Scenario
from support.asking import Client

STRATEGIES = ("dvms", "entropy", "snooze", "threshold", "dvms", "queue", "none")
# These leave some VMs that are against a rule to the administrator.
PASSIVE = ("snooze", "none")
FAULTS = ("crash", "crash", "cut", "cut-oneway", "restart", "slow")
LIFE_S = 240.0


def hosts_of(seed: int) -> int:
    """Every 50th cluster has 1,000 hosts, and every 10th 200."""
    return 1000 if seed % 50 == 49 else 200 if seed % 10 == 9 else 12 + seed // 7 % 5 * 7


def script(hosts: int, random: Random) -> str:
    """The rules leave each VE enough capacity, even while some hosts are down."""
    first, second = random.sample(range(1, 5), 2)
    return f"""
        $R[1..4] = $ALL_NODES / 4;
        ban($ALL_VMS, $tag.storage + @h{random.randint(1, hosts)});
        fence($ve1, $R{first} + $R{second});
        ban($ALL_VMS - $ve1 - $ve2, @h{random.randint(1, hosts)});
        ban($ve3, $site.s{random.randint(1, 3)});
        headroom($R{second}, memory_mib, {random.choice((0.25, 0.5, 0.75))});
        headroom($ALL_NODES, cpu_pct, 0.1);
    """


def scenario_of(seed: int, random: Random) -> Scenario:
    hosts = hosts_of(seed)
    faults = [
        {
            "at_s": random.uniform(20.0, LIFE_S),
            "kind": random.choice(FAULTS),
            "target": f"h{random.randint(1, hosts)}",
            "duration_s": random.uniform(2.0, 12.0) * random.choice((1, 5)),
        }
        for _ in range(5 + hosts // 50)
    ]
    for fault in faults:
        fault["duration_s"] = min(fault["duration_s"], 12.0 if fault["kind"] == "slow" else 60.0)  # type: ignore[type-var]
    described = {
        "name": "rules",
        "platform": {"hosts": hosts, "sites": 3, "cores": 2, "memory_mib": 8192},
        "vms": {"count": min(2 * hosts, 600), "memory_mib": 1024},
        "owners": {"ves": min(hosts // 2, 150), "interval_s": 120.0},
        "load": {"mean_pct": 45.0, "sigma_pct": 30.0, "interval_s": 60.0},
        "hypervisor": {"disks_stay": True},
        "scheduler": {"strategy": STRATEGIES[seed % len(STRATEGIES)]},
        "faults": {"at": faults},
        "rules": {"plasma": script(hosts, random), "tags": {"storage": ["h2"]}},
    }
    return msgspec.convert(described, Scenario)


class Life:
    """An administrator changes rules and tags, drains hosts, and moves VMs by hand to any host."""

    def __init__(self, seed: int) -> None:
        self._random = Random(f"{seed}/rules")
        self.run = ClusterRun(scenario_of(seed, self._random), seed)
        self._luc, self._client = self.run.luc, Client(self.run.luc)
        self._drained = ""
        self.changes = 0

    def live(self) -> None:
        luc, random = self._luc, self._random
        while luc.simulation.now_s < LIFE_S:
            self._wait(random.uniform(5.0, 25.0))
            running, host = luc.fleet.running(), random.choice(luc.names)
            for vm in random.sample(sorted(running), min(3, len(running))):
                luc.migrate(vm, running[vm][0], random.choice(["h2", random.choice(luc.names)]))
            match random.choice(("script", "script", "tag", "drain")):
                case "script":
                    self.change(RulesChange(script(len(luc.names), random), "infra.plasma"))
                case "tag":
                    self.change(RulesChange(host=host, add=("storage",) if host < "h2" else ("other",)))
                case _ if not self._drained:
                    luc.drain(host)
                    self._drained = host

    def rest(self) -> None:
        self._wait(90.0)
        if self._drained:
            self._luc.drain(self._drained, False)
        self._wait(200.0)
        if self.run.scenario.strategy in PASSIVE:
            self.change(RulesChange())
            self._wait(60.0)

    def change(self, change: RulesChange) -> None:
        """Run a command in the background. It may be refused, or lose its host."""
        nodes = self._luc.simulation.nodes
        node = self._random.choice([name for name in self._luc.names if nodes[name].up])
        planned: Any = None
        with suppress(AssertionError):
            planned = self._client.ask(node, ENVIRONMENTS, partial(PlanRules, change=change), 30.0)
        if planned and (proposal := planned.proposal) and nodes[node].up:
            order = partial(ApplyRules, change=change, revision=proposal.revision, plan=proposal.plan)
            self._client.tell(node, ENVIRONMENTS, order)
            self.changes += 1

    def _wait(self, seconds: float) -> None:
        self.run.to(self._luc.simulation.now_s + seconds)


@pytest.mark.sample(1)
def test_invariants_hold_under_rules_that_change(rules_seed: int) -> None:
    print(f"replay: pytest tests/invariants/test_rules_invariants.py --rules-seed {rules_seed} -s")
    life = Life(rules_seed)
    life.live()
    life.rest()
    law = life.run.invariants.rules
    assert law
    law.check_kept()
    summary = life.run.summary()
    print(f"{summary['hosts']} hosts, {life.changes} changes, {law.entries} entries, {summary['faults']}")
    assert not summary["laws_broken"]
    assert not summary["actors_failed"]
    assert law.entries


def test_the_invariant_notices_hosts_that_ignore_their_terms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Bar, "concerns", lambda _bar, _ve: False)
    life = Life(0)
    life.run.to(130.0)
    assert any(said.startswith("invariant 11") for said in life.run.invariants.broken)
