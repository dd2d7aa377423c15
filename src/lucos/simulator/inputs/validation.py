"""Semantic checks of a scenario of kind `luc`: contradictory fields and unknown names."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from lucos.common.errors import InputError
from lucos.common.texts import suggestion
from lucos.common.typos import did_you_mean
from lucos.model.signature import Role
from lucos.networks.allotments import CELLS_MAX
from lucos.placement.constraints import SIGNATURES
from lucos.simulator.inputs.platform_table import host_plans
from lucos.simulator.inputs.rules_table import RulesTable, rules_of
from lucos.simulator.inputs.users_table import users_problems
from lucos.simulator.inputs.vms_table import sizes_of
from lucos.simulator.scenario import Scenario, first_hosts

_WATTS = ("watts needs at least two values, at idle and at full load", "")


def problems(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    """Yield (dotted field, message, hint) for each error in the scenario."""
    wrong = list(_platform_problems(scenario))
    yield from wrong
    if wrong:
        return
    try:
        rules_of(scenario.rules, [*host_plans(scenario.platform)])
    except InputError as error:
        yield "rules.plasma" if scenario.rules.plasma else "rules.tags", error.message, error.hint
        return
    hosts = scenario.host_sites
    yield from _vm_problems(scenario, len(hosts))
    if scenario.owners.ves:
        yield from _owner_problems(scenario)
    if scenario.has_autonomous_sites:
        yield from _autonomy_problems(scenario)
    largest_mib = max(host.capacity.memory_mib for host in host_plans(scenario.platform))
    yield from users_problems(scenario.users, len({*hosts.values()}), largest_mib)
    yield from _fault_problems(scenario, [*hosts, *(site.name for site in scenario.sites)])


def _platform_problems(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    table, names = scenario.platform, [site.name for site in scenario.sites]
    for n, kind in enumerate(table.host):
        if kind.site and kind.site not in names:
            words = f"there is no site {kind.site}{suggestion(kind.site, names)}"
            yield f"platform.host.{n}.site", words, f"sites are {', '.join(names)}"
        if len(kind.watts) == 1:
            yield f"platform.host.{n}.watts", *_WATTS
    if table.host and any(site.hosts for site in table.site):
        words = "hosts: [[platform.host]] says how many hosts there are"
        yield "platform.site", words, "leave hosts out of [[platform.site]]"
    if table.host and table.capacity_pct:
        words = "capacity_pct concerns equal hosts, and there are several kinds"
        yield "platform.capacity_pct", words, "give it to each [[platform.host]]"
    hosts = sum(site.hosts for site in scenario.sites)
    for n, site in enumerate(table.site if hosts and not table.host else ()):
        if not site.hosts:
            yield f"platform.site.{n}.name", f"the site {site.name} has no hosts", "add hosts = 10"
    if not hosts:
        hint = "give [platform] hosts = 10, or [[platform.host]]"
        yield "platform.hosts", "the platform has no hosts", hint
        return
    if table.hosts not in (0, hosts):
        who = "kinds" if table.host else "sites"
        words = f"hosts is {table.hosts}, but the {who} have {hosts} together"
        yield "platform.hosts", words, f"leave hosts out, or change the hosts of the {who}"
    for n, name in enumerate(names):
        if name in names[:n]:
            yield f"platform.site.{n}.name", f"two sites are named {name}", "give one another name"
    twice = [name for name, count in Counter(host.name for host in host_plans(table)).items() if count > 1]
    if twice:
        yield "platform.host", f"two hosts are named {twice[0]}", "give one another name"
    for pair in table.pairs_rtt_ms:
        if pair.count("/") != 1 or not set(pair.split("/")) <= set(names):
            hint = f'write "{names[0]}/{names[-1]}" = 10; sites are {", ".join(names)}'
            yield "platform.pairs_rtt_ms", f"{pair!r} is not a pair of sites", hint
    if len(table.watts) == 1:
        yield "platform.watts", *_WATTS


def _vm_problems(scenario: Scenario, hosts: int) -> Iterator[tuple[str, str, str]]:
    table, count = scenario.vms, scenario.vm_count
    if table.kind and table.count not in (0, count):
        words = f"count is {table.count}, but the kinds have {count} together"
        yield "vms.count", words, "leave count out, or change the number of the kinds"
    if table.placement == "n-by-host" and not table.n:
        yield "vms.placement", "n-by-host needs n: how many VMs a host gets at a time", "add n = 5 to [vms]"
        return
    if scenario.load.kind != "trace":
        yield from _misfits(scenario, hosts)
    elif scenario.arrivals.interval_s or scenario.owners.ves:
        words = "the VMs of a trace come and go as it says"
        yield "load.kind", words, "leave [arrivals] and [owners] out"
    for n, rule in enumerate(table.rules):
        signature = SIGNATURES.get(rule.rule)
        if signature is None or signature.takes != (Role.VMS,):
            fit = [name for name, known in SIGNATURES.items() if known.takes == (Role.VMS,)]
            words = f"{rule.rule} is not a rule that takes only VMs{did_you_mean(rule.rule, fit)}"
            yield f"vms.rules.{n}.rule", words, f"there are {', '.join(fit)}"
        if rule.size * rule.count > count:
            words = f"{rule.count} groups of {rule.size} need more than the {count} VMs that there are"
            yield f"vms.rules.{n}.count", words, "lower count or size"


def _misfits(scenario: Scenario, hosts: int) -> Iterator[tuple[str, str, str]]:
    """Yield an error if the VMs exceed the hosts' capacity."""
    table, count = scenario.vms, scenario.vm_count
    field = "vms.kind" if table.kind else "vms.count" if table.count else "vms.per_host"
    sizes = sizes_of(table, count)
    placed = first_hosts(scenario, sizes, tuple(host_plans(scenario.platform)), scenario.seed)
    first = next((n for n, host in enumerate(placed) if host is None), None)
    if first is None:
        return
    cpu, memory_mib, _ = sizes[first]
    if table.placement in ("first-fit", "best-fit"):
        available = f"{cpu:g} cores and {memory_mib} MiB"
        words = f"the {hosts} hosts have room for {first} of {count} VMs: none has {available} for the next"
        yield field, words, "raise vms.overcommit, or lower the number of VMs"
        return
    vms = f"{count} VMs" if table.kind else f"{count} VMs of {memory_mib} MiB"
    words = f"{vms} do not fit the memory of {hosts} hosts: there is room for {first}"
    yield field, words, "lower vms.memory_mib or the number of VMs, or raise platform.memory_mib"


def _owner_problems(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    ves, vms = scenario.owners.ves, scenario.vm_count
    if ves > vms:
        yield "owners.ves", f"{ves} VEs need more than the {vms} VMs that there are", "lower ves"
    if scenario.vms.kind:
        yield "vms.kind", "the VMs of owners are all equal", "leave [[vms.kind]] out"
    if scenario.vms.rules:
        yield "vms.rules", "owners choose the rules of their VEs themselves", "leave [[vms.rules]] out"
    if scenario.arrivals.interval_s:
        yield "arrivals.interval_s", "VMs come and go with the VEs of owners", "leave [arrivals] out"


def _autonomy_problems(scenario: Scenario) -> Iterator[tuple[str, str, str]]:
    if scenario.platform.registry == "external":
        yield "platform.registry", "an autonomous site needs voters of its own", "leave registry out"
    if len(scenario.sites) > CELLS_MAX:
        yield "platform.sites", f"with autonomous sites, {CELLS_MAX} sites are the limit", "lower sites"
    if scenario.rules != RulesTable():
        yield "rules", "cluster rules are not simulated in autonomous sites", "leave [rules] out"
    if scenario.users.ves:
        yield "users.ves", "VMs cannot follow their users between autonomous sites", "leave [users] out"
    if scenario.vms.rules:
        yield "vms.rules", "a rule cannot span autonomous sites", "leave [[vms.rules]] out, or use [owners]"


def _fault_problems(scenario: Scenario, known: list[str]) -> Iterator[tuple[str, str, str]]:
    for n, fault in enumerate(scenario.faults.at):
        field = f"faults.at.{n}."
        for target in fault.targets:
            if target not in known:
                hint = f"hosts are {known[0]} to {known[len(scenario.host_sites) - 1]}"
                hint += f", sites {', '.join(site.name for site in scenario.sites)}"
                yield field + "target", f"there is no host or site {target}{suggestion(target, known)}", hint
        if not fault.targets and fault.kind not in ("loss", "heal"):
            yield field + "kind", f"a fault of kind {fault.kind} needs a target", 'add target = "h3"'
        if fault.kind == "loss" and scenario.overlay.fidelity == "oracle":
            hint = 'set fidelity = "full" in [overlay]'
            yield field + "kind", "the oracle overlay does not see lost datagrams", hint
        if fault.kind == "slow" and not fault.duration_s:
            yield field + "kind", "a fault of kind slow needs a duration_s", "add duration_s = 10"
