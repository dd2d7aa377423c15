"""Plans in BtrPlace's JSON: `{"origin": the model, "actions": [...]}`, VMs and hosts by their numbers.

A change of allocation that comes with a move is an `allocate` event in its hooks: after a migration, before a
boot or a resume. In place it is one `allocate` action for each resource. `luc` adds to each action its
number, what it waits for and why it is there.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import UNSET

from lucos.common.errors import InputError
from lucos.model import (
    Allocate,
    Amounts,
    AnyAction,
    Boot,
    BootNode,
    Kill,
    Migrate,
    Plan,
    PlannedAction,
    Resume,
    Shutdown,
    ShutdownNode,
    Suspend,
    VmState,
)
from lucos.placement.cluster import Link, Network, Node, Switch, Vm
from lucos.placement.interchange import btrplace_format as form
from lucos.placement.interchange.btrplace import DURATIONS, MEMORY
from lucos.placement.interchange.btrplace_format import UNLIMITED, Allocation, Hooks, More, Step, WrittenPlan
from lucos.placement.interchange.btrplace_rules import whole
from lucos.placement.interchange.json_reader import decoded, fault, refuse_repeated_keys, unpacked
from lucos.placement.interchange.numbers import numbers_of
from lucos.placement.problem import Problem
from lucos.placement.verification.traffic import MBPS_PER_MIBPS

_ANY_BANDWIDTH = 2**31 - 1
"""What BtrPlace writes for a migration whose bandwidth nothing limits."""


_PLAIN = Vm("", {})
_NUMBERED_NAME = re.compile(r"\w+#(\d+)")


def model_of(problem: Problem) -> dict[str, Any]:
    """The cluster as a BtrPlace model.

    Killed VMs are omitted and paused VMs run: BtrPlace lacks both states.
    """
    vms, nodes = numbers_of(problem)
    cluster = problem.cluster
    hosts = {name: form.Host() for name, node in cluster.nodes.items() if node.online}
    mapping = form.Mapping({nodes[name]: host for name, host in hosts.items()})
    mapping.offline += [nodes[name] for name in cluster.nodes if name not in hosts]
    kept = {name: vm for name, vm in cluster.vms.items() if vm.state is not VmState.KILLED}
    for name, vm in kept.items():
        match vm.state:
            case VmState.READY:
                mapping.ready.append(vms[name])
            case VmState.SLEEPING:
                hosts[str(vm.node)].sleeping.append(vms[name])
            case _:
                hosts[str(vm.node)].running.append(vms[name])
    attributes = form.Attributes(
        {nodes[name]: _node_attributes(problem, node) for name, node in cluster.nodes.items()},
        {vms[name]: _vm_attributes(problem, vm) for name, vm in kept.items()},
    )
    views = [*_resources(problem, vms, nodes), *_names(vms, "vm"), *_names(nodes, "node")]
    if cluster.network is not None:
        views.append(_network(cluster.network, nodes))
    return {"mapping": mapping, "attributes": attributes, "views": views}


def _vm_attributes(problem: Problem, vm: Vm) -> form.VmAttributes:
    """A VM's BtrPlace attributes. The default migration duration is omitted if there is a network model."""
    network = problem.cluster.network is not None
    seconds = {
        kind: _whole_s(problem, problem.durations.of_vm(kind, vm))
        for kind in DURATIONS
        if kind in vm.durations_s or not (kind == "migrate" and network)
    }
    memory = {
        theirs: value
        for theirs, ours in MEMORY.items()
        if (value := getattr(vm, ours)) != getattr(_PLAIN, ours)
    }
    return form.VmAttributes(**_not_one(seconds, vm.durations_s), **memory)


def _node_attributes(problem: Problem, node: Node) -> form.NodeAttributes:
    seconds = {
        kind.removesuffix("_node"): _whole_s(problem, problem.durations.of_node(kind, node))
        for kind in ("boot_node", "shutdown_node")
    }
    explicit = {kind.removesuffix("_node"): value for kind, value in node.durations_s.items()}
    return form.NodeAttributes(**_not_one(seconds, explicit))


def _not_one(seconds: dict[str, Any], explicit: dict[str, float]) -> dict[str, Any]:
    """Drop durations that equal BtrPlace's default of one second, unless they were set explicitly."""
    return {kind: value for kind, value in seconds.items() if value != 1 or kind in explicit}


def _whole_s(problem: Problem, seconds: float) -> int:
    """Whole seconds, rounded up as ticks are."""
    tick_s = problem.durations.tick_s
    return math.ceil(math.ceil(seconds / tick_s - 1e-9) * tick_s - 1e-9)


def _resources(problem: Problem, vms: dict[str, int], nodes: dict[str, int]) -> list[form.Resource]:
    cluster = problem.cluster
    views: dict[str, form.Resource] = {}
    for node in cluster.nodes.values():
        for rc, amount in node.capacity.items():
            view = views.setdefault(rc, form.Resource(rc))
            view.nodes[nodes[node.name]] = whole(amount, f"{rc} of {node.name}")
    for vm in cluster.vms.values():
        for rc, amount in vm.demand.items() if vm.state is not VmState.KILLED else ():
            view = views.setdefault(rc, form.Resource(rc))
            view.vms[vms[vm.name]] = whole(amount, f"{rc} of {vm.name}")
    return [*views.values()]


def _names(numbers: dict[str, int], kind: str) -> list[form.Naming]:
    """The naming view, for elements whose name is not just their number."""
    mark = "@" if kind == "node" else ""
    names = {f"{mark}{name}": n for name, n in numbers.items() if name != f"{kind}#{n}"}
    return [form.Naming(kind, names)] if names else []


def _network(network: Network, nodes: dict[str, int]) -> form.Net:
    switches, links = _numbered(network.switches), _numbered(network.links)
    return form.Net(
        [
            form.Switch(switches[s.name], UNLIMITED if s.capacity_mbps is None else s.capacity_mbps)
            for s in network.switches
        ],
        [
            form.Link(
                links[link.name],
                link.capacity_mbps,
                switches[link.switch],
                form.Element("node", nodes[link.end])
                if link.end_is_node
                else form.Element("switch", switches[link.end]),
            )
            for link in network.links
        ],
        form.Routing(
            "static" if network.routes else "default",
            [
                form.Route(form.Ends(nodes[source], nodes[end]), _hops(network, links, source, names))
                for source, ends in network.routes.items()
                for end, names in ends.items()
            ],
        ),
    )


def _hops(network: Network, numbers: dict[str, int], source: str, names: Sequence[str]) -> list[form.Hop]:
    """The links of a route from `source` on, with the direction in which each is passed."""
    links = {link.name: link for link in network.links}
    hops, at = [], source
    for name in names:
        link = links[name]
        up = at == link.end
        hops.append(form.Hop(numbers[name], "true" if up else "false"))
        at = link.switch if up else link.end
    return hops


def _numbered(things: Sequence[Switch | Link]) -> dict[str, int]:
    """Numeric ids, taken from names like `link#3` if all have that form, and otherwise sequential."""
    matches = [_NUMBERED_NAME.fullmatch(thing.name) for thing in things]
    if all(matches):
        return {found[0]: int(found[1]) for found in matches if found}
    return {thing.name: number for number, thing in enumerate(things)}


def read_plan(data: bytes, problem: Problem) -> Plan:
    """Parse a BtrPlace plan for `problem`, sorted by time. Its `origin` is not compared with the problem."""
    raw = unpacked(data)
    written = decoded(raw, WrittenPlan)
    refuse_repeated_keys(raw)
    reader = _Reader(problem)
    steps = sorted(enumerate(written.actions), key=lambda pair: (pair[1].start, pair[1].end))
    planned: list[PlannedAction] = []
    places: dict[tuple[Any, ...], int] = {}
    for i, step in steps:
        action = reader.action(step, f"$.actions[{i}]")
        if isinstance(action, Allocate):
            # BtrPlace has one allocate action per resource. Merge them into one.
            place = places.setdefault((step.vm, step.on, step.start, step.end), len(planned))
            if place < len(planned):
                planned[place] = _joined(planned[place], action)
                continue
        more = More(len(planned)) if step.luc is UNSET else step.luc
        times = {"start_s": step.start, "end_s": step.end}
        planned.append(PlannedAction(more.number, action, tuple(more.depends_on), more.reason, **times))
    return Plan(tuple(planned))


def _joined(one: PlannedAction, other: Allocate) -> PlannedAction:
    assert isinstance(one.action, Allocate)
    both = Allocate(other.vm, other.node, (*one.action.amounts, *other.amounts))
    return msgspec.structs.replace(one, action=both)


class _Reader:
    def __init__(self, problem: Problem) -> None:
        vms, nodes = numbers_of(problem)
        self._vms = {number: name for name, number in vms.items()}
        self._nodes = {number: name for name, number in nodes.items()}
        self._resources = {rc for node in problem.cluster.nodes.values() for rc in node.capacity}

    def action(self, step: Step, at: str) -> AnyAction:
        amounts = self._amounts(step, at)
        match step.id:
            case "bootVM":
                node = "to" if step.on is UNSET else "on"  # `to` in older versions
                return Boot(self._vm(step, at), self._node(step, at, node), amounts)
            case "shutdownVM":
                return Shutdown(self._vm(step, at), self._node(step, at, "on"))
            case "killVM":
                return Kill(self._vm(step, at), "" if step.on is None else self._node(step, at, "on"))
            case "migrateVM":
                ends = self._node(step, at, "from"), self._node(step, at, "to")
                bandwidth = 0.0 if step.bw is UNSET or step.bw >= _ANY_BANDWIDTH else step.bw
                return Migrate(self._vm(step, at), *ends, amounts, bandwidth / MBPS_PER_MIBPS)
            case "suspendVM":
                return Suspend(self._vm(step, at), self._node(step, at, "from"))
            case "resumeVM":
                source, node = self._node(step, at, "from"), self._node(step, at, "to")
                return Resume(self._vm(step, at), node, source if source != node else "", amounts)
            case "allocate":
                if step.rc is UNSET or step.amount is UNSET:
                    raise fault(at, "allocate needs rc and amount")
                amount = self._amount(Allocation(vm=0, rc=step.rc, amount=step.amount), at)
                return Allocate(self._vm(step, at), self._node(step, at, "on"), (amount,))
            case "bootNode":
                return BootNode(node=self._node(step, at, "node"))
            case "shutdownNode":
                return ShutdownNode(node=self._node(step, at, "node"))
            case "forgeVM":
                raise fault(at, "forgeVM makes a VM that the instance does not have")
            case _:
                raise fault(f"{at}.id", f"unknown action {step.id!r}")

    def _vm(self, step: Step, at: str) -> str:
        if step.vm not in self._vms:
            raise fault(f"{at}.vm", "there is no VM" if step.vm is UNSET else f"there is no VM {step.vm}")
        return self._vms[step.vm]

    def _node(self, step: Step, at: str, field: str) -> str:
        number = getattr(step, "source" if field == "from" else field)
        if number not in self._nodes:
            wrong = f"{step.id} needs a node" if number in (UNSET, None) else f"there is no node {number}"
            raise fault(f"{at}.{field}", wrong)
        return self._nodes[number]

    def _amounts(self, step: Step, at: str) -> Amounts:
        return tuple([self._amount(event, f"{at}.hooks") for event in (*step.hooks.pre, *step.hooks.post)])

    def _amount(self, event: Allocation, at: str) -> tuple[str, float]:
        if event.id != "allocate":
            raise fault(at, f"unknown event {event.id!r}")
        if event.rc not in self._resources:
            raise fault(at, f"there is no resource {event.rc!r}")
        return event.rc, event.amount


def write_plan(problem: Problem, plan: Plan) -> bytes:
    """Encode a plan in BtrPlace's format. Raises `InputError` for pauses and fractions, which it lacks."""
    vms, nodes = numbers_of(problem)
    steps = [step for planned in plan.actions for step in _steps(planned, vms, nodes)]
    return msgspec.json.encode({"origin": model_of(problem), "actions": steps})


def _steps(planned: PlannedAction, vms: dict[str, int], nodes: dict[str, int]) -> list[dict[str, Any]]:
    action = planned.action
    name, kind = f"#{planned.number}", type(action).__name__
    out: dict[str, Any] = {
        "start": whole(planned.start_s, f"the start of {name}"),
        "end": whole(planned.end_s, f"the end of {name}"),
    }
    out["luc"] = More(planned.number, list(planned.depends_on), planned.reason)
    if action.vm:
        out["vm"] = vms[action.vm]
    hooks = Hooks()
    match action:
        case Boot() | Shutdown() | Kill():
            out |= {"id": f"{kind.lower()}VM", "on": nodes[action.node] if action.node else None}
        case Migrate():
            # Rounded down: together, migrations must not ask for more than a link has.
            bandwidth = int(action.bandwidth_mibps * MBPS_PER_MIBPS + 1e-3) or _ANY_BANDWIDTH
            ends = {"from": nodes[action.source], "to": nodes[action.destination]}
            out |= {"id": "migrateVM", **ends, "bw": bandwidth}
        case Suspend():
            out |= {"id": "suspendVM", "from": nodes[action.node], "to": nodes[action.node]}
        case Resume():
            out |= {"id": "resumeVM", "from": nodes[action.source or action.node], "to": nodes[action.node]}
        case Allocate():
            out |= {"id": "allocate", "on": nodes[action.node], "hooks": hooks}
            return [out | {"rc": rc, "amount": whole(n, f"{rc} of {name}")} for rc, n in action.amounts]
        case BootNode() | ShutdownNode():
            out |= {"id": f"{kind[0].lower()}{kind[1:]}", "node": nodes[action.node]}
        case _:
            raise InputError(f"BtrPlace has no action {kind.lower()}", hint="write our own format")
    events = hooks.post if isinstance(action, Migrate) else hooks.pre
    for rc, amount in getattr(action, "amounts", ()):
        events.append(Allocation(vm=vms[action.vm], rc=rc, amount=whole(amount, f"{rc} of {name}")))
    return [out | {"hooks": hooks}]
