"""Whether the solver agrees with the exhaustive reference, and the smallest problem on which it does not."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from itertools import repeat
from pathlib import Path

import msgspec
import pytest
from exhaustive import judge

from lucos.common.errors import InputError
from lucos.model import Constraint
from lucos.placement.cluster import Cluster, Node, Vm
from lucos.placement.interchange import native
from lucos.placement.objectives import objectives_of
from lucos.placement.preparation.validation import validate
from lucos.placement.problem import Budget, Objective, Problem, Solution, Status
from lucos.placement.solver.solve import solve
from lucos.placement.verification.checker import check

# Enough to prove every optimum here many times over.
BUDGET = Budget(work=20.0, workers=1)
FOUND = Path(__file__).parent / "found"
PLAIN = ".plain"
USUAL = {
    "nodes": json.loads(msgspec.json.encode(Node("", {}))),
    "vms": json.loads(msgspec.json.encode(Vm("", {}))),
    "constraints": json.loads(msgspec.json.encode(Constraint(""))),
}
TIMED = (Objective.SUM_OF_ENDS, Objective.MAKESPAN)
ABOUT_TIMES = ("seq", "before", "precedence", "serialize", "sync", "deadline", "noDelay")


def disagreement(problem: Problem, *, plain: Problem | None = None) -> str:
    """What is wrong with the solver's answer; empty when nothing is.

    `plain` is the same problem as the reference understands it: with whole amounts, without a network and
    with times above 0. Then only what does not depend on times is compared.
    """
    try:
        solution = solve(problem, BUDGET)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    if solution.stats.get("refused_plans"):
        return "the checker refused a plan of the solver"
    if solution.solved and (faults := check(problem, solution.plan)):
        return f"the plan does not hold: {faults[0]}"
    expected = judge(plain or problem, objectives_of(problem))
    if not expected.allowed:
        return _unless(solution, Status.INFEASIBLE)
    if expected.values is None:
        if expected.anyhow is None:
            return "it is no optimum" if solution.status is Status.OPTIMAL else ""
        return _unless(solution, Status.FEASIBLE if expected.anyhow else Status.INFEASIBLE)
    compared = [
        i for i, o in enumerate(objectives_of(problem)) if plain is None or (o not in TIMED and i == 0)
    ]
    if plain is None or solution.status is not Status.FEASIBLE:
        if wrong := _unless(solution, Status.OPTIMAL):
            return wrong
        for what, values in (("values", solution.values), ("bounds", solution.bounds)):
            if [values[i] for i in compared] != pytest.approx(
                [expected.values[i] for i in compared], abs=1e-6
            ):
                return f"the {what} are {values}, the best are {expected.values}"
    return ""


def _unless(solution: Solution, status: Status) -> str:
    if solution.status is status:
        return ""
    return f"the answer is {solution.status} ({'; '.join(solution.reasons)}), and {status} is right"


def shrunk(problem: Problem, plain: Problem | None = None) -> tuple[Problem, Problem | None]:
    """The smallest problem found with a disagreement, and what it is for the reference."""
    smaller = zip(_smaller(problem), _smaller(plain) if plain else repeat(None), strict=False)
    for less, less_plain in smaller:
        try:
            validate(less)
        except InputError:
            continue
        if disagreement(less, plain=less_plain):
            return shrunk(less, less_plain)
    return problem, plain


def _smaller(problem: Problem) -> Iterator[Problem]:
    """The problem without one of its rules, VMs, nodes or objectives."""
    replace = msgspec.structs.replace
    rules, cluster = problem.constraints, problem.cluster
    for i in range(len(rules)):
        yield replace(problem, constraints=(*rules[:i], *rules[i + 1 :]))
    named = {
        name for r in rules for name in (*r.vms, *r.nodes, *(n for s in (*r.sets, *r.groups) for n in s))
    }
    held = {vm.node for vm in cluster.vms.values()}
    for name in sorted(cluster.vms.keys() - named):
        vms = {other: vm for other, vm in cluster.vms.items() if other != name}
        yield replace(problem, cluster=replace(cluster, vms=vms))
    for name in sorted(cluster.nodes.keys() - named - held):
        nodes = {other: node for other, node in cluster.nodes.items() if other != name}
        yield replace(problem, cluster=replace(cluster, nodes=nodes, rtt_ms={}))
    if len(problem.objective) > 1:
        yield replace(problem, objective=problem.objective[:-1])
    if cluster.rtt_ms:
        yield replace(problem, cluster=replace(cluster, rtt_ms={}))
    usual = Problem(cluster)
    for name in ("durations", "limits", "horizon_s"):
        if getattr(problem, name) != getattr(usual, name):
            yield replace(problem, **{name: getattr(usual, name)})
    for name, known in cluster.vms.items():
        if known.durations_s:
            bare = cluster.vms | {name: replace(known, durations_s={})}
            yield replace(problem, cluster=replace(cluster, vms=bare))
    for name, node in cluster.nodes.items():
        if node.durations_s or node.watts or node.site:
            plain = cluster.nodes | {name: Node(name, node.capacity, node.online)}
            yield replace(problem, cluster=replace(cluster, nodes=plain))


def keep(problem: Problem, plain: Problem | None = None) -> Path:
    """Write a problem as `luc solve` reads it; `test_found` tries it from then on."""
    text = as_file(problem)
    file = FOUND / f"{hashlib.sha256(text.encode()).hexdigest()[:8]}.json"
    FOUND.mkdir(exist_ok=True)
    file.write_text(text)
    if plain is not None:
        file.with_suffix(PLAIN).write_text(as_file(plain))
    return file


def as_file(problem: Problem) -> str:
    """The problem in JSON, a line for each VM, node and rule, without what has its default."""
    value, usual = (json.loads(native.write_problem(p))["value"] for p in (problem, Problem(Cluster())))
    parts = []
    for key, said in value.items():
        if key in USUAL:
            rows = ({k: v for k, v in row.items() if v != USUAL[key].get(k)} for row in said)
            parts.append(f'"{key}": [\n' + ",\n".join(map(json.dumps, rows)) + "\n]")
        elif said != usual.get(key):
            parts.append(f'"{key}": {json.dumps(said)}')
    return '{"lucos": 1, "type": "PlacementProblem", "value": {\n' + ",\n".join(parts) + "\n}}\n"
