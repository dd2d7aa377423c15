"""Checks that this host can run the administrator's own policy, and that all hosts have the same."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.api.answers import Finding, Status
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.monitoring.doctor.findings import error, ok
from lucos.policies.runner import try_policy
from lucos.policies.source import read_policy, version_of
from lucos.resources.schedulers.strategies import SchedulerSettings


def check_policy(settings: SchedulerSettings) -> list[Finding]:
    name = settings.own_policy
    read_policy(name, settings.policy, live=True)  # its errors have a fix of their own
    verdict = try_policy(name, settings.policy)
    if verdict.error:
        return [error(verdict.error, f"fix {name}, and install it on every host")]
    return [ok(f"{name} loads, in version {verdict.version}")]


def policy_of(settings: SchedulerSettings) -> str:
    """The custom policy's name and version, for comparison between hosts."""
    if not (name := settings.own_policy):
        return ""
    try:
        return f"{name} in version {version_of(*read_policy(name, settings.policy, live=True))}"
    except LucError:
        return f"no usable {name}"


def judge_policies(node: str, policies: Mapping[str, str]) -> list[Finding]:
    """Warn if hosts have different policies. `policies` has the result of `policy_of` by host."""
    groups: dict[str, list[str]] = {}
    for host, policy in sorted(policies.items()):
        groups.setdefault(policy or "no policy", []).append(host)
    if len(groups) < 2:
        return []
    text = "; ".join(f"{policy} on {listed(hosts)}" for policy, hosts in groups.items())
    fix = "any host may be elected to decide: give all the same files and the same [scheduler]"
    return [Finding(node, "policies", Status.WARNING, f"hosts differ: {text}", fix)]
