"""Turns configurations of a running cluster into placement problems, and checks rules at an instant.

The resources are CPU (percent of a core), memory (MiB) and counted resources. Rules are stored with their
VMs, so a rule may name VMs and hosts outside the configuration.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from lucos.common.plain import amount
from lucos.model import Configuration, Constraint, Instance, Resources
from lucos.model import Node as Host
from lucos.model.lifecycle import HOLDING
from lucos.model.migration_cost import (
    COMPRESSION_RATIO,
    MOVE_MIBPS,
    SETUP_S,
    MoveCost,
    favours_replica,
    move_cost,
    pool_needs_mib,
    pool_obstacle,
)
from lucos.model.rules.terms import Bar
from lucos.model.signature import Role
from lucos.model.vm.counted import total
from lucos.model.vm.features import features_of, lacked_feature
from lucos.placement.cluster import POOL_SPACE, Cluster, Node, Quantities, Vm
from lucos.placement.constraints import KINDS, meaning_of
from lucos.placement.constraints.amounts import virtual
from lucos.placement.durations import Durations, Linear
from lucos.placement.moment import Moment, guests_of
from lucos.placement.preparation.overload import with_overload
from lucos.placement.preparation.ve_rules import Owned
from lucos.placement.problem import UNNAMED, Objective, Problem
from lucos.placement.verification.instants import narrowed

CPU = "cpu_pct"
MEMORY = "memory_mib"
DRIVE = "drive_mib"

DURATIONS = Durations(
    {
        "boot": Linear(5.0),
        "shutdown": Linear(5.0),
        "kill": Linear(0.1),
        "pause": Linear(0.1),
        "unpause": Linear(0.1),
        "migrate": Linear(SETUP_S, 1 / (COMPRESSION_RATIO * MOVE_MIBPS)),
        "suspend": Linear(1.0, 0.01),
        "resume": Linear(0.5, 0.01),
        "boot_node": Linear(300.0),
        "shutdown_node": Linear(10.0),
    },
    memory=MEMORY,
    tick_s=0.1,
)
"""Action durations, based on measurements. Memory is migrated and saved at about 100 MiB/s."""

_UNSUPPORTED_REASONS = {
    Role.NODES: "hosts are switched on and off by people",
    Role.VMS: "luc run, stop and kill say what state VMs are in",
}
NOT_LIVE = {name: _UNSUPPORTED_REASONS[kind.states] for name, kind in KINDS.items() if kind.states}
"""The rule kinds that a live cluster does not support, each with the reason."""

LACKS = " lacks "
"""Marks the label of a ban from a host that lacks the VMs' virtual hardware or LAN."""
NO_DRIVE = " lacks free space on its drive"
"""Follows the host name in the label of a ban from a host without free space for the VMs' disks."""
PINNED = "VMs with devices cannot migrate live"
BY_RULES = "cluster rules, "
"""Prefix of the label of a constraint that is derived from the administrator's cluster rules."""


def problem_of(
    configuration: Configuration,
    constraints: Iterable[Constraint],
    *,
    headroom: float = 0.0,
    fixed: Iterable[str] = (),
    resumed: Iterable[str] = (),
    ended: Iterable[str] = (),
    objective: tuple[Objective, ...] = (Objective.MIGRATIONS,),
    partly: bool = False,
    overload: bool = False,
    evicted: Iterable[str] = (),
) -> Problem:
    """The problem of making `configuration`, which may be part of the cluster, satisfy `constraints`.

    Instances without a host must start. The `resumed` VMs resume on the hosts that store their memory. The
    `ended` VMs are shut down. VMs in `fixed` stay, as do VMs that share a rule with unknown VMs. `headroom`
    is the fraction of a receiving host's CPU that stays free. Draining hosts are evacuated; with `partly`, as
    far as possible. With `overload`, CPU load may exceed a host's capacity. No VM enters a host from which
    cluster rules ban it. The `evicted` VMs leave such a host; with `partly`, only if possible.
    """
    known = configuration.instances
    stays = dict.fromkeys(fixed)
    wanted: dict[Constraint, None] = {}
    floors: dict[str, Quantities] = {}
    preserved: set[str] = set()
    now = moment_of(configuration)
    for constraint in dict.fromkeys(constraints):
        part = narrowed(constraint, known, configuration.nodes)
        rule = part.rule
        if rule is None or rule.kind in NOT_LIVE:
            continue
        if meaning_of(rule).allocates:
            for vm in rule.vms:
                floor = floors.setdefault(vm, {})
                floor[rule.resource] = max(rule.amount, floor.get(rule.resource, 0.0))
            preserved.update(rule.vms if rule.resource == CPU and not rule.weight else ())
            continue
        if part.blind and meaning_of(rule).total:
            # The usage on hosts outside the configuration is unknown, so the usage here must not grow.
            rule = _not_more(rule, now)
        elif part.blind:
            stays.update(dict.fromkeys(rule.members))
        wanted[rule] = None
    owned = Owned(_cluster(configuration, floors) if floors else now.cluster, now)
    rules = dict.fromkeys(plain for rule in wanted for plain in owned.plain(rule))
    rules |= dict.fromkeys(_unfit(configuration))
    rules |= dict.fromkeys(barred(configuration.nodes, known.values()))
    for vm in evicted:
        here = configuration.nodes[known[vm].node or ""]
        if bar := here.kept_terms.bar(known[vm].spec.ve):
            label = BY_RULES + bar.place
            rules[Constraint("ban", (vm,), (here.name,), False, weight=int(partly), label=label)] = None
    for vm, instance in known.items():
        if instance.node is None:
            rules[Constraint("running", (vm,), continuous=False, label=UNNAMED)] = None
    for vm in ended:
        rules[Constraint("ready", (vm,), continuous=False, label=UNNAMED)] = None
    for vm in resumed:
        rules[Constraint("running", (vm,), continuous=False, label=UNNAMED)] = None
        rules[Constraint("fence", (vm,), (known[vm].node or "",), continuous=False, label=UNNAMED)] = None
    held = tuple(vm for vm in stays if vm in known and now.of(vm))
    if held:
        rules[Constraint("root", held)] = None
    draining = tuple(name for name, node in configuration.nodes.items() if node.draining)
    if draining and not partly:
        rules[Constraint("drain", nodes=draining, continuous=False)] = None
    for vm, instance in known.items() if draining and partly else ():
        stays_at = int(instance.node in draining)  # the penalty for staying; 0 makes a hard ban
        rules[Constraint("ban", (vm,), draining, continuous=False, weight=stays_at)] = None
    if headroom:
        everywhere = tuple(configuration.nodes)
        rules[Constraint("headroom", nodes=everywhere, continuous=False, resource=CPU, amount=headroom)] = (
            None
        )
    problem = Problem(owned.cluster, tuple(rules), objective, DURATIONS)
    if holders := [instance for instance in known.values() if instance.spec.counted]:
        problem = _with_counted(problem, configuration, holders)
    if any(instance.disk_mib for instance in known.values()):
        problem = _with_disks(problem, configuration)
    return with_overload(problem, CPU, preserved) if overload else problem


def _with_disks(problem: Problem, configuration: Configuration) -> Problem:
    """Add disk copy times and space needs to `problem`. With large disks, minimise the data copied."""
    pinned = {vm for rule in problem.constraints if meaning_of(rule).pins for vm in rule.vms}
    costs = {
        vm: move_cost(instance)
        for vm, instance in configuration.instances.items()
        if instance.disk_mib and instance.state in HOLDING and vm not in pinned
    }
    vms, objective = dict(problem.cluster.vms), problem.objective
    takers = {name for name, node in configuration.nodes.items() if not node.draining}
    instances = configuration.instances
    favoured = {vm for vm in costs if favours_replica(instances[vm]) and instances[vm].replica in takers}
    for vm, full in costs.items():
        cost = move_cost(instances[vm], instances[vm].replica) if vm in favoured else full
        vms[vm] = replace(vms[vm], durations_s={"migrate": cost.duration_s}, disk=cost.disk_mib)
    if favoured:
        problem = _with_replicas(problem, configuration, costs, favoured)
    if objective[:1] == (Objective.MIGRATIONS,) and any(cost.large for cost in costs.values()):
        # Also proving the fewest migrations is slow. That objective only stops VMs from migrating for
        # balance.
        objective = (Objective.MIGRATED_MEMORY, *(objective if len(objective) > 1 else ()))
    problem = replace(problem, cluster=replace(problem.cluster, vms=vms), objective=objective)
    for pool in sorted({pool for vm in costs for pool in instances[vm].spec.pools}):
        problem = _with_pool(
            problem, configuration, pool, [vm for vm in costs if pool in instances[vm].spec.pools]
        )
    return _with_drives(problem, configuration, {vm: cost.drive_mib for vm, cost in costs.items()})


def _with_replicas(
    problem: Problem, configuration: Configuration, costs: Mapping[str, MoveCost], favoured: Container[str]
) -> Problem:
    """Penalise copies of large disks with soft rules, because objectives ignore destinations."""
    wishes = []
    for vm in (configuration.instances[name] for name, cost in costs.items() if cost.large):
        free = (vm.node or "", vm.replica if vm.spec.id in favoured else "")
        if hosts := tuple(host for host in free if host and not configuration.nodes[host].draining):
            wishes.append(disk_locality_rule(vm.spec.id, hosts, vm.disk_mib))
    return replace(problem, constraints=with_weaker_rules(problem.constraints, wishes))


def disk_locality_rule(vm: str, hosts: tuple[str, ...], disk_mib: int) -> Constraint:
    """The soft rule that a VM ends up on a host that has its disks. It weighs more the larger they are."""
    weight = 1 + (disk_mib >> 10).bit_length()
    return Constraint("fence", (vm,), hosts, continuous=False, weight=weight, label=UNNAMED)


def with_weaker_rules(rules: Iterable[Constraint], wishes: Sequence[Constraint]) -> tuple[Constraint, ...]:
    """`rules` and `wishes`, weighted so that any soft one of `rules` counts more than all `wishes`."""
    scale = 1 + sum(wish.weight for wish in wishes)
    return (*(replace(rule, weight=rule.weight * scale) for rule in rules), *wishes)


def _with_drives(problem: Problem, configuration: Configuration, needs_mib: Mapping[str, int]) -> Problem:
    """Restrict migrations to hosts with enough free disk space.

    A departing disk frees its space hours later, so a VM is banned where it does not fit now. Drives become a
    resource only if several VMs together could fill one, as that makes the problem harder.
    """
    nodes, vms, total_mib = dict(problem.cluster.nodes), dict(problem.cluster.vms), sum(needs_mib.values())
    scarce = False
    for name, node in configuration.nodes.items():
        if (available_mib := node.drive_room_mib) < total_mib and not node.draining:
            sizes_mib = (_needs_on(configuration.instances[vm], name, mib) for vm, mib in needs_mib.items())
            scarce |= sum(mib for mib in sizes_mib if mib <= available_mib) > available_mib
    if scarce:
        offered = {name: min(node.drive_room_mib, total_mib) for name, node in configuration.nodes.items()}
        for vm, mib in needs_mib.items():
            vms[vm] = replace(vms[vm], demand={**vms[vm].demand, DRIVE: mib})
            offered[vms[vm].node or ""] += mib
            if (instance := configuration.instances[vm]).replica in offered:
                offered[instance.replica] += mib - move_cost(instance, instance.replica).drive_mib
        nodes = {name: replace(n, capacity={**n.capacity, DRIVE: offered[name]}) for name, n in nodes.items()}
    cluster = replace(problem.cluster, nodes=nodes, vms=vms)
    bans = _drive_bans(configuration, needs_mib)
    return replace(problem, cluster=cluster, constraints=(*problem.constraints, *bans))


def _needs_on(vm: Instance, host: str, full_mib: int) -> int:
    """Only a host with some of the VM's data needs less than `full_mib`."""
    return move_cost(vm, host).drive_mib if host in (vm.node, vm.replica) else full_mib


def _drive_bans(configuration: Configuration, needs_mib: Mapping[str, int]) -> Iterator[Constraint]:
    instances, largest_mib = configuration.instances, max(needs_mib.values(), default=0)
    for name, node in configuration.nodes.items():
        if (available_mib := node.drive_room_mib) >= largest_mib or node.draining:
            continue
        if vms := tuple(
            vm for vm in needs_mib if _needs_on(instances[vm], name, needs_mib[vm]) > available_mib
        ):
            label = f"{name}{NO_DRIVE}, which takes {amount(available_mib * 2**20)} more"
            yield Constraint("ban", vms, (name,), label=label)


def shortage_bans(configuration: Configuration) -> tuple[Constraint, ...]:
    """The bans that `problem_of` adds for hosts that lack what a VM needs."""
    with_disks = (vm for vm in configuration.instances.values() if vm.disk_mib and vm.state in HOLDING)
    needs_mib = {vm.spec.id: move_cost(vm).drive_mib for vm in with_disks}
    return (*_unfit(configuration), *_drive_bans(configuration, needs_mib))


def _with_pool(problem: Problem, configuration: Configuration, pool: str, names: Sequence[str]) -> Problem:
    """Make a pool a resource if these VMs together could fill it. `_without_pools` looks at one at a time."""
    instances = [configuration.instances[name] for name in names]
    needs_mib = {vm.spec.id: pool_needs_mib(vm)[pool] for vm in instances}
    total_mib, nodes, vms = sum(needs_mib.values()), dict(problem.cluster.nodes), dict(problem.cluster.vms)
    offered = {
        name: min((it.pools or {}).get(pool, 0), total_mib) for name, it in configuration.nodes.items()
    }
    takers = [name for name, mib in offered.items() if mib and not configuration.nodes[name].draining]
    resource = f"{POOL_SPACE}{pool}"
    for vm in instances:
        name, mib = vm.spec.id, needs_mib[vm.spec.id]
        vms[name] = replace(vms[name], demand={**vms[name].demand, resource: mib})
        offered[vm.node or ""] += mib
        if vm.replica in offered:
            offered[vm.replica] += mib - pool_needs_mib(vm, vm.replica)[pool]
    if all(offered[name] >= total_mib for name in takers):
        return problem
    nodes = {
        name: replace(it, capacity={**it.capacity, resource: offered[name]}) for name, it in nodes.items()
    }
    return replace(problem, cluster=replace(problem.cluster, nodes=nodes, vms=vms))


def _unfit(configuration: Configuration) -> Iterator[Constraint]:
    """Ban VMs from hosts that lack their CPU model, machine type, hypervisor features, LAN or pool."""
    nodes, instances = configuration.nodes, configuration.instances.values()
    yield from _without_pools(configuration)
    if not any(node.platform.machine for node in nodes.values()) and not any(i.spec.links for i in instances):
        return
    limited = any(node.platform.features is not None for node in nodes.values())
    alike: dict[tuple[str, str, bool, str, tuple[str, ...], str, object], list[Instance]] = {}
    for instance in instances:
        spec, here = instance.spec, nodes.get(instance.node or "")
        own = here.platform.processor if here and here.platform.shows_processor(spec.cpu_model) else ""
        vendor = here.platform.vendor if here else spec.vendor
        features = (instance.node is None, spec.leased, *features_of(spec)) if limited else ()
        key = (spec.cpu_model, spec.machine, "machine" in spec.unset, own, spec.lan_names, vendor, features)
        alike.setdefault(key, []).append(instance)
    for (cpu_model, machine, any_driver, own, lans, vendor, _), similar in alike.items():
        first = similar[0]
        for name, node in nodes.items():
            host = node.platform
            why = host.lacks(cpu_model, host.keeps(machine) if any_driver else machine, own, lans, vendor)
            why = why or lacked_feature(host, first.spec, moves=first.node is not None)
            vms = tuple(i.spec.id for i in similar if i.node != name) if why else ()
            if vms:
                yield Constraint("ban", vms, (name,), label=f"{name}{LACKS}{why}")


def _without_pools(configuration: Configuration) -> Iterator[Constraint]:
    banned: dict[tuple[str, str], list[str]] = {}
    for vm in (each for each in configuration.instances.values() if each.spec.pools):
        for name, node in configuration.nodes.items():
            if name != vm.node and (why := pool_obstacle(vm, node) if vm.node else node.lacked_pool(vm.spec)):
                banned.setdefault((name, why), []).append(vm.spec.id)
    for (name, why), vms in banned.items():
        yield Constraint("ban", tuple(vms), (name,), label=f"{name}{LACKS}{why}")


def barred(nodes: Mapping[str, Host], instances: Iterable[Instance]) -> Iterator[Constraint]:
    """Convert the hosts' conditions and cluster rules to bans. No VM is banned from its current host."""
    if unfit := [node for node in nodes.values() if node.witness or (node.conditions and node.closure)]:
        instances = [*instances]
        for node in unfit:
            if others := tuple(vm.spec.id for vm in instances if vm.node != node.name):
                yield Constraint("ban", others, (node.name,), label=node.refusal(""))
    if not any(node.kept_terms.revision or node.kept_terms.closed for node in nodes.values()):
        return
    hosts: dict[Bar, list[str]] = {}
    for name, node in nodes.items():
        if closed := node.kept_terms.closed:
            only = node.kept_terms.closed_to
            hosts.setdefault(Bar("", f"a host that {closed}", only, but=not only), []).append(name)
        for bar in node.kept_terms.bars:
            hosts.setdefault(bar, []).append(name)
    vms = [*instances]
    for bar, names in hosts.items():
        inside, by_home = {*names}, dict[str | None, list[str]]()
        for vm in vms:
            if bar.concerns(vm.spec.ve):
                by_home.setdefault(vm.node if vm.node in inside else None, []).append(vm.spec.id)
        label = BY_RULES + bar.place if bar.rule else bar.place
        for home, ids in by_home.items():
            if others := tuple(name for name in names if name != home):
                yield Constraint("ban", tuple(ids), others, label=label)


def together(problem: Problem, vjobs: Mapping[str, str]) -> Problem:
    """`problem` in which VMs of one vjob (`vjobs`: VM -> its name) are suspended, and resumed, together."""
    cluster = problem.cluster
    vms = {vm: replace(known, vjob=vjobs.get(vm, "")) for vm, known in cluster.vms.items()}
    return replace(problem, cluster=replace(cluster, vms=vms))


def judged(rules: Iterable[Constraint]) -> list[Constraint]:
    """The distinct rules that hosts enforce now: hard rules, except state and capacity rules."""
    hard = [(rule, meaning_of(rule)) for rule in dict.fromkeys(rules) if not rule.weight]
    return [rule for rule, kind in hard if not (kind.states or kind.room)]


def overbooked(capacity: Resources, node: str, rules: Iterable[Constraint]) -> Resources:
    """The capacity of `node` with overbooking. The smallest ratio applies."""
    available = {CPU: capacity.cpu_pct, MEMORY: capacity.memory_mib}
    most: dict[str, float] = {}
    for rule in rules:
        if meaning_of(rule).overbooks and node in rule.nodes and rule.resource in available:
            offered = virtual(available[rule.resource], rule.amount)
            most[rule.resource] = min(offered, most.get(rule.resource, offered))
    available |= most
    return Resources(available[CPU], available[MEMORY])


def moment_of(configuration: Configuration, start: Moment | None = None) -> Moment:
    """The configuration as a `Moment` for checking rules. `start` is the preceding moment, if any."""
    return Moment(
        {
            vm: frozenset((instance.node,))
            for vm, instance in configuration.instances.items()
            if instance.node is not None and instance.state in HOLDING
        },
        _cluster(configuration, {}),
        {vm: instance.state for vm, instance in configuration.instances.items()},
        start=start,
    )


def _cluster(configuration: Configuration, floors: Mapping[str, Quantities]) -> Cluster:
    nodes = {
        name: Node(name, _amounts(node.capacity.cpu_pct, node.capacity.memory_mib), node.online, node.site)
        for name, node in configuration.nodes.items()
    }
    vms = {
        vm: Vm(vm, _demand(instance, floors.get(vm, {})), instance.node, instance.state)
        for vm, instance in configuration.instances.items()
    }
    return Cluster(nodes, vms)


def _with_counted(problem: Problem, configuration: Configuration, holders: Sequence[Instance]) -> Problem:
    """Add the counted resources that `holders` need. A running VM with devices stays on its host."""
    nodes, vms = dict(problem.cluster.nodes), dict(problem.cluster.vms)
    guests = defaultdict[str | None, list[Instance]](list)
    for vm in holders:
        demand = {**vms[vm.spec.id].demand, **vm.spec.counted}
        vms[vm.spec.id] = replace(
            vms[vm.spec.id], demand=demand, never_suspended=bool(vm.spec.devices) or UNSET
        )
        if vm.state in HOLDING:
            guests[vm.node].append(vm)
    resources = sorted(total(vm.spec.counted for vm in holders))
    for name, host in configuration.nodes.items():
        # A device that fails under its VM must not make all plans impossible.
        counts = total((host.free_counted(guests[name]), *(vm.spec.counted for vm in guests[name])))
        offered = {resource: counts[resource] for resource in resources}
        nodes[name] = replace(nodes[name], capacity={**nodes[name].capacity, **offered})
    rules = problem.constraints
    if pinned := tuple(vm.spec.id for vm in holders if vm.spec.devices and vm.node and vm.state in HOLDING):
        rules += (Constraint("root", pinned, label=PINNED),)
    return replace(problem, cluster=replace(problem.cluster, nodes=nodes, vms=vms), constraints=rules)


def _demand(instance: Instance, floor: Quantities) -> Quantities:
    measured = _amounts(instance.demand.cpu_pct, instance.demand.memory_mib)
    if not floor:
        return measured
    return {resource: max(amount, floor.get(resource, 0.0)) for resource, amount in measured.items()}


def _amounts(cpu_pct: float, memory_mib: float) -> Quantities:
    # Tenths match the precision of measurements, and scale to exact integers for the solver.
    return {CPU: round(cpu_pct, 1), MEMORY: round(memory_mib, 1)}


def _not_more(rule: Constraint, now: Moment) -> Constraint:
    """Lower the limit of `rule` to the current total on the known hosts, if that total is smaller."""
    guests = dict.fromkeys(vm for node in rule.nodes for vm in guests_of(rule, now, node))
    used = sum(now.allocated(vm, rule.resource) for vm in guests) if rule.resource else float(len(guests))
    return replace(rule, amount=min(rule.amount, used))
