"""All checks that a host can do by itself."""

from __future__ import annotations

import platform
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from lucos.api.answers import Finding
from lucos.cluster.disk_service import hypervisor_settings
from lucos.common.errors import InputError, LucError
from lucos.control.config import (
    REGISTRY_PEER_PORT,
    REGISTRY_PORT,
    AgentConfig,
    HypervisorConfig,
    Identity,
    load_config,
)
from lucos.control.queries.examination import TIMEOUT_S
from lucos.hostnet.firewall.host_rules import VXLAN_PORT
from lucos.hypervisors.adapters import find_driver
from lucos.monitoring.doctor.checks import certificates, conditions, dry_runs, machine, services
from lucos.monitoring.doctor.checks.firewalls import check_forwarding
from lucos.monitoring.doctor.checks.machine import check_lans
from lucos.monitoring.doctor.checks.policy import check_policy
from lucos.monitoring.doctor.checks.upgrade_steps import upgrade_checks
from lucos.monitoring.doctor.findings import Check, error, run_checks, warning
from lucos.monitoring.ganglia import check_ganglia

NOTHING: Mapping[str, Check] = {}


def examine_host(file: Path) -> list[Finding]:
    """Check this host. Works without an agent, a registry or a configuration."""
    try:
        config = load_config(file)
    except PermissionError:
        found = warning(f"only root can read {file}", "sudo luc doctor")
    except InputError as failure:
        if file.exists():
            found = error(failure.message, failure.hint or f"edit {file}")
        else:
            fix = "luc cluster create creates a cluster; luc cluster join takes this host into one"
            found = warning(f"there is no {file}: this host is in no cluster", fix)
    else:
        return examine_with(config, {"agent": partial(services.check_agent, config, file)})
    usual = AgentConfig(Identity("", ""), hypervisor=HypervisorConfig())
    checks = {"configuration": lambda: [found], **_machine_checks(usual)}
    checks.pop("start", None)
    return run_checks(platform.node(), checks, TIMEOUT_S)


def examine_with(config: AgentConfig, more: Mapping[str, Check] = NOTHING) -> list[Finding]:
    """Check a host with a known configuration. `more` adds checks, such as that of the agent itself."""
    me = config.agent
    checks: dict[str, Check] = {
        "configuration": partial(certificates.check_configuration, config),
        "certificates": partial(certificates.check_certificates, me, config.security),
        **more,
        "disk service": partial(services.check_disk_service, config),
        "registry": partial(services.check_registry, config),
        "ports": partial(machine.check_ports, needed_ports(config)),
        **_machine_checks(config),
        **upgrade_checks(config),
        **({"lans": partial(check_lans, config.network.lans)} if config.network.lans else {}),
        **({"ganglia": partial(check_ganglia, config.ganglia)} if config.ganglia.address else {}),
        **({"policy": partial(check_policy, config.scheduler)} if config.scheduler.own_policy else {}),
    }
    return run_checks(me.node, checks, TIMEOUT_S)


def _driver_checks(config: AgentConfig) -> Mapping[str, Check]:
    try:
        settings = hypervisor_settings(config)
        return find_driver(settings.driver).checks(settings)
    except LucError as failure:
        found = error(failure.message, failure.hint)
        return {"hypervisor": lambda: [found]}


def _machine_checks(config: AgentConfig) -> dict[str, Check]:
    return {
        "root": machine.check_root,
        **_driver_checks(config),
        "memory": partial(conditions.check_memory, config),
        "disk": partial(conditions.check_disk, config),
        "folders": partial(conditions.check_layout, config),
        "read-only": partial(conditions.check_writes, config),
        "clock": machine.check_clock,
        "nftables": dry_runs.check_rules,
        "devices": dry_runs.check_devices,
        "forwarding": check_forwarding,
    }


def needed_ports(config: AgentConfig) -> list[tuple[str, int]]:
    """The protocols and ports on which this host listens."""
    me = config.agent
    registry = [REGISTRY_PORT, REGISTRY_PEER_PORT] if config.registry.managed else []
    return [
        ("udp", me.membership_port),
        ("udp", VXLAN_PORT),
        *(("tcp", port) for port in (me.transport_port, config.images.port, *registry)),
    ]
