"""Collects what `luc power-saving estimate` replays."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from lucos.api.energy import HostHistory, PowerHistory
from lucos.api.power_saving import SavingSettings
from lucos.common.clock import unix_s
from lucos.common.plain import amount, listed
from lucos.control.calls import call_each
from lucos.control.components import AgentComponents
from lucos.model import VmSpec
from lucos.model.migration_cost import move_cost
from lucos.monitoring.energy.report import read_accounts
from lucos.monitoring.overview.history import OF_HOST, SPANS, series_of
from lucos.monitoring.overview.messages import LOADS, AskLoads
from lucos.power.safety import Facts, lasting_reasons
from lucos.power.saving.kept_hosts import kept_hosts
from lucos.power.workflow import gather_facts

ANSWER_S = 10.0


async def collect_history(agent: AgentComponents, settings: SavingSettings) -> PowerHistory:
    facts = await gather_facts(agent)
    accounts, snapshots, until_s = await read_accounts(agent, facts.records), facts.survey.snapshots, unix_s()
    question = partial(AskLoads, vm=OF_HOST, span="week", until_s=until_s)
    answers = await call_each(agent, sorted(snapshots.keys() & accounts.keys()), LOADS, question, ANSWER_S)
    obstacles: dict[str, list[str]] = {host: [] for host in snapshots}
    for host, why in _obstacles(facts, settings):
        obstacles[host].append(why)
    hosts = [
        HostHistory(
            host,
            snapshots[host].node.site,
            snapshots[host].node.capacity,
            series_of([answer.steps], SPANS["week"], until_s, sum),
            accounts[host].curve,
            accounts[host].standby_watts,
            accounts[host].source,
            tuple(obstacles[host]),
            () if obstacles[host] else tuple(lasting_reasons(facts, host)),
        )
        for host, answer in answers.items()
    ]
    missing = {*facts.roster, *facts.survey.silent, *snapshots} - {host.node for host in hosts}
    wake_s = max((record.wake_s for record in facts.records.values()), default=0.0)
    return PowerHistory(hosts, sorted(missing), settings, wake_s)


def _obstacles(facts: Facts, settings: SavingSettings) -> Iterator[tuple[str, str]]:
    """What keeps each host on at any load, even with a working BMC."""
    snapshots = facts.survey.snapshots
    with_bmcs = replace(facts, fingerprints=dict.fromkeys(snapshots, "assumed"))
    sites, disk_mib = Counter(each.node.site for each in snapshots.values()), Counter[str]()
    for host, snapshot in snapshots.items():
        for vm in snapshot.instances:
            disk_mib[host] += move_cost(vm).disk_mib
            disk_mib[vm.replica] += vm.replica_mib
    yield from (each for each in kept_hosts(settings, facts.survey).items() if each[0] in snapshots)
    for host, snapshot in snapshots.items():
        yield from ((host, why) for why in lasting_reasons(with_bmcs, host, proof=False))
        if sites[snapshot.node.site] == 1:
            yield host, "is the last host of its site"
        bound = [*snapshot.strangers, *(vm for vm in snapshot.instances if _is_bound(vm.spec, host))]
        if bound:
            yield host, f"runs VMs that cannot migrate: {listed((vm.spec.id for vm in bound), 3)}"
        if disk_mib[host] > settings.copy_gib * 1024:
            yield host, f"has {amount(disk_mib[host] << 20)} of disks, more than --copy-gib"


def _is_bound(vm: VmSpec, host: str) -> bool:
    fences = (
        rule for rule in vm.constraints if rule.kind == "fence" and vm.id in rule.vms and not rule.weight
    )
    return bool(vm.devices or (vm.adopted and vm.adopted.stays)) or any(it.nodes == (host,) for it in fences)
