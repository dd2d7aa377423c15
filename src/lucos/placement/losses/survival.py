"""For each host failure: whether all VMs can fail over, which cannot, and which migrations would help."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from itertools import combinations
from math import comb
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.texts import suggestion
from lucos.model import Constraint, Migrate, Plan, Suspend, VmState
from lucos.model.lifecycle import HOLDING
from lucos.model.signature import Role
from lucos.placement.cluster import Cluster
from lucos.placement.constraints import KINDS, meaning_of
from lucos.placement.losses.restarts import Restarts
from lucos.placement.problem import Budget, Objective, Problem, Status
from lucos.placement.solver.search import JOINT_MAX
from lucos.placement.solver.solve import solve
from lucos.placement.verification.checker import check

LOSSES_MAX = 20_000
ADVISED_MAX = 10
"""The maximum number of failure cases for which migrations are suggested."""
SITES = "site"


class Case(NamedTuple):
    """Hosts that are lost together."""

    name: str
    nodes: tuple[str, ...]


class Move(msgspec.Struct, frozen=True):
    vm: str
    source: str
    destination: str


class Loss(msgspec.Struct, frozen=True):
    """The result of a failure of `nodes`. `vms` counts the VMs to restart; `stranded` says why some cannot.

    Unless the result is `proved`, the search may have missed a placement. After the migrations in `moves`, in
    order, all VMs fit. `fewest` says that their number is proved minimal. `remark` gives details. With
    `doubts`, the cluster may not survive the failure even if no VM is stranded.
    """

    name: str
    nodes: tuple[str, ...]
    vms: int
    stranded: dict[str, str]
    proved: bool = True
    moves: tuple[Move, ...] = ()
    fewest: bool = False
    remark: str = ""
    doubts: tuple[str, ...] = ()

    @property
    def borne(self) -> bool:
        return not (self.stranded or self.doubts)


Obstacles = Callable[[tuple[str, ...]], Mapping[str, str]]
"""Maps failed hosts to the VMs that cannot restart regardless of capacity, each with the reason."""


def cases_of(cluster: Cluster, what: str) -> list[Case]:
    """Failure cases for `what`: a host count, `site` for each site, or comma-separated hosts and sites."""
    online = [name for name, node in cluster.nodes.items() if node.online]
    sites: dict[str, list[str]] = {}
    for name in online:
        sites.setdefault(cluster.nodes[name].site, []).append(name)
    if what.isascii() and what.isdigit():
        return _any(online, int(what))
    if what.lower() == SITES:
        if not any(sites):
            raise InputError("--lose site: no host has a site", hint="--lose 1 tries each host")
        return [
            Case(f"site {site}" if site else "hosts without a site", tuple(ns)) for site, ns in sites.items()
        ]
    nodes: list[str] = []
    known = [*cluster.nodes, *filter(None, sites)]
    for name in (word.strip().removeprefix("@") for word in what.split(",")):
        if name not in known:
            hint = f"give a number of hosts, the word site, or some of {listed(known, 20)}"
            raise InputError(f"--lose: there is no host or site {name!r}{suggestion(name, known)}", hint=hint)
        nodes += [name] if name in cluster.nodes else sites[name]
    return [Case(what, tuple(dict.fromkeys(nodes)))]


def _any(online: list[str], count: int) -> list[Case]:
    if not 0 < count <= len(online):
        raise InputError(f"--lose {count}: {len(online)} hosts are up", hint="give a number from 1 to that")
    if comb(len(online), count) > LOSSES_MAX:
        words = f"--lose {count}: {len(online)} hosts make more than {LOSSES_MAX:,} losses"
        raise InputError(words, hint="lose fewer, a site, or name the hosts: --lose h1,h2")
    return [Case(" and ".join(nodes), nodes) for nodes in combinations(online, count)]


def losses(
    problem: Problem,
    cases: Sequence[Case],
    *,
    obstacles: Obstacles = lambda _nodes: {},
    moving: Sequence[Constraint] = (),
    advised: int = ADVISED_MAX,
) -> Iterator[Loss]:
    """Analyse each failure case of a valid problem. `moving` are bans that apply only to migrations.

    Migrations are suggested for the first `advised` cases that need them.
    """
    problem = _as_it_is(problem)
    restarts, cluster = Restarts(problem), problem.cluster
    # Repair alone takes milliseconds, also where a search would use up its budget.
    thorough = len(cases) == 1 or len(cluster.vms) * len(cluster.nodes) <= JOINT_MAX
    for name, nodes in cases:
        hindered = obstacles(nodes)
        fit = restarts.fit(nodes, hindered)
        loss = Loss(name, nodes, fit.vms + len(hindered), fit.stranded, fit.proved)
        if fit.stranded and (advised := advised - 1) >= 0:
            loss = _advised(loss, problem, hindered, moving, Budget(work=None if thorough else 0.0))
        elif fit.stranded:
            loss = replace(loss, remark=f"--lose {','.join(nodes)} looks for moves")
        yield replace(loss, stranded={**hindered, **loss.stranded}, proved=loss.proved or bool(hindered))


def victims(problem: Problem) -> dict[str, list[str]]:
    """The VMs that are recorded as running or sleeping on each offline host."""
    down = {name for name, node in problem.cluster.nodes.items() if not node.online}
    found: dict[str, list[str]] = {}
    for name, vm in problem.cluster.vms.items() if down else ():
        if (node := vm.place) is not None and node in down:
            found.setdefault(node, []).append(name)
    return found


def after_loss(problem: Problem, nodes: Collection[str], without: Container[str] = ()) -> Problem:
    """`problem` after these hosts failed permanently. Their running VMs must restart, except `without`.

    An existing rule on the state of a VM or host takes precedence.
    """
    cluster, asked = problem.cluster, {Role.VMS: set[str](), Role.NODES: set[str]()}
    for rule in problem.constraints:
        if rule.kind in KINDS and (role := KINDS[rule.kind].states):
            asked[role].update(rule.vms, rule.nodes)
    vms, rules = dict(cluster.vms), list[Constraint]()
    for name, vm in cluster.vms.items():
        if vm.place in nodes:
            vms[name] = replace(vm, node=None, state=VmState.READY)
            if vm.state in HOLDING and name not in without and name not in asked[Role.VMS]:
                rules.append(
                    Constraint("running", (name,), continuous=False, label=f"after {vm.node} failed")
                )
    if kept_off := tuple(node for node in nodes if node not in asked[Role.NODES]):
        rules.append(Constraint("offline", nodes=kept_off, continuous=False, label="down"))
    hosts = cluster.nodes | {name: replace(cluster.nodes[name], online=False) for name in nodes}
    cluster = replace(cluster, nodes=hosts, vms=vms)
    return replace(problem, cluster=cluster, constraints=(*problem.constraints, *rules))


def _as_it_is(problem: Problem) -> Problem:
    """The problem with only the rules that say where VMs may run. Hosts that are off stay off."""
    problem = after_loss(problem, victims(problem))
    vms, rules = problem.cluster.vms, list[Constraint]()
    running = {name: vm.node for name, vm in vms.items() if vm.state in HOLDING}
    for rule in problem.constraints:
        kind = meaning_of(rule)
        if rule.kind == "quarantine":
            rules += _quarantined(rule, running, tuple(vms))
        elif rule.kind in ("offline", "drain"):
            rules.append(replace(rule, kind="drain"))
        elif (
            not (rule.weight or kind.when or kind.ordered or kind.timed or kind.states)
            or rule.kind == "running"
        ):
            rules.append(rule)
    if off := tuple(name for name, node in problem.cluster.nodes.items() if not node.online):
        rules.append(Constraint("offline", nodes=off, continuous=False, label="down"))
    objective = (Objective.MIGRATIONS,)
    return replace(problem, constraints=tuple(rules), objective=objective, nominal={}, ongoing=())


def _quarantined(
    rule: Constraint, running: Mapping[str, str | None], vms: tuple[str, ...]
) -> list[Constraint]:
    """Expand a quarantine: VMs inside do not migrate, and restart inside. No other VM enters."""
    nodes, label = set(rule.nodes), rule.label or "quarantine"
    inside = tuple(vm for vm in vms if running.get(vm) in nodes)
    outside = tuple(vm for vm in vms if running.get(vm) not in nodes)
    rules = (
        Constraint("root", inside),
        Constraint("fence", inside, rule.nodes),
        Constraint("ban", outside, rule.nodes),
    )
    return [replace(each, label=label) for each in rules if each.vms]


def _advised(
    loss: Loss, problem: Problem, hindered: Mapping[str, str], moving: Sequence[Constraint], budget: Budget
) -> Loss:
    """Add the migrations of the best recovery plan to `loss`, with a remark if they cannot run in advance."""
    after = after_loss(problem, loss.nodes, hindered)
    stay = {name for name, vm in after.cluster.vms.items() if vm.state in HOLDING}
    bans = (replace(rule, vms=tuple(vm for vm in rule.vms if vm in stay)) for rule in moving)
    rules = (*after.constraints, *(rule for rule in bans if rule.vms))
    solution = solve(replace(after, constraints=rules), budget)
    if solution.status is Status.INFEASIBLE:
        return replace(
            loss, remark=f"no moves help: {solution.reasons[0]}" if solution.reasons else "no moves help"
        )
    if not solution.solved:
        longer = f"; --lose {','.join(loss.nodes)} searches longer" if budget.work == 0.0 else ""
        return replace(loss, remark=f"no moves were found{longer}")
    steps = sorted(solution.plan.actions, key=lambda step: step.start_s)
    moves = tuple(Move(a.vm, a.source, a.destination) for s in steps if isinstance(a := s.action, Migrate))
    if any(isinstance(step.action, Suspend) for step in steps):
        return replace(loss, remark="no moves were found that suspend no VM")
    if not moves:
        return replace(loss, stranded={}, proved=True)
    now = Plan(tuple(replace(step, depends_on=()) for step in steps if isinstance(step.action, Migrate)))
    faults = {(f.constraint, f.constraint or f.nodes) for f in check(problem, Plan())}
    broken = [f.text for f in check(problem, now) if (f.constraint, f.constraint or f.nodes) not in faults]
    remark = f"make these moves only after the loss; now {broken[0]}" if broken else ""
    return replace(loss, moves=moves, fewest=solution.status is Status.OPTIMAL, remark=remark)
