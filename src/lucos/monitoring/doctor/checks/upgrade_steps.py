"""Detects those of the changelog's upgrade steps that a host still needs, and that no other check covers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from lucos.api.answers import Finding
from lucos.cluster.disk_service import disks_dir, hypervisor_settings
from lucos.common.errors import LucError
from lucos.common.plain import listed
from lucos.control.config import AgentConfig, Host
from lucos.disks.service import control
from lucos.hypervisors.settings import LIBVIRT_DRIVER
from lucos.monitoring.doctor.checks.services import ANSWER_S
from lucos.monitoring.doctor.findings import Check, warning
from lucos.storage import protocol

WORKERS_PER_GIB = 80
FORMER_MIGRATION_TIMEOUT_S = 60

Step = Callable[[AgentConfig], Iterator[Finding]]


def _secure_boot(config: AgentConfig) -> Iterator[Finding]:
    settings = hypervisor_settings(config)
    if settings.driver != LIBVIRT_DRIVER:
        return
    from lucos.hypervisors.libvirt.driver import vms_without_2023_cas

    if vms := vms_without_2023_cas(settings):
        vm = "VM" if vms[1:] else vms[0]
        yield warning(
            f"{listed(vms, 20)}: without Microsoft's CAs of 2023, an updated boot manager may not start",
            "suspend BitLocker, or have the LUKS passphrase at hand; "
            f"then luc set {vm} --enroll-2023-cas; luc reboot {vm}",
        )


def _reserve(config: AgentConfig) -> Iterator[Finding]:
    if config.host.memory_mib or not control.answers(disks_dir(config)):  # `memory_mib` replaces the reserve
        return
    workers = len({*control.ask(disks_dir(config), protocol.Workers(), ANSWER_S).values()})
    added_mib = 1024 * (workers // WORKERS_PER_GIB)
    if added_mib and config.host.reserve_mib < (needed_mib := Host().reserve_mib + added_mib):
        text = f"{config.host.reserve_mib:.0f} MiB are too little for {workers} workers of disks and replicas"
        yield warning(text, _set("host", f"reserve_mib = {needed_mib:.0f}"))


def _migration_timeout(config: AgentConfig) -> Iterator[Finding]:
    if config.hypervisor.migration_timeout_s == FORMER_MIGRATION_TIMEOUT_S:
        text = f"large VMs cannot migrate within {FORMER_MIGRATION_TIMEOUT_S} s, the limit that 0.1.0 wrote"
        yield warning(text, _set("hypervisor", "migration_timeout_s = 0"))


def _set(table: str, line: str) -> str:
    return f"write {line} under [{table}] in agent.toml; systemctl restart luc-agent"


STEPS: dict[str, Step] = {"secure boot": _secure_boot, "reserve": _reserve, "migrations": _migration_timeout}
"""By the name of the check, which the changelog gives too."""


def upgrade_checks(config: AgentConfig) -> dict[str, Check]:
    return {name: partial(_warnings, step, config) for name, step in STEPS.items()}


def _warnings(step: Step, config: AgentConfig) -> list[Finding]:
    """An error would stop a rolling upgrade halfway, and some steps need all hosts upgraded."""
    try:
        return [*step(config)]
    except LucError as failure:
        return [warning(f"not checked: {failure.message}", "luc doctor")]
