"""Reports host conditions as findings. Without an agent, they rest on a single measurement."""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from lucos.api.answers import Finding
from lucos.cluster.disk_service import disks_dir
from lucos.common.plain import amount
from lucos.control.config import AgentConfig
from lucos.disks.pools.layout import REPLICAS
from lucos.disks.replicas.secondaries import lie_apart
from lucos.model import Node
from lucos.model.conditions import Condition
from lucos.monitoring.doctor import probes
from lucos.monitoring.doctor.findings import error, ok, warning
from lucos.resources.host import symptoms


def judge_conditions(node: Node) -> list[Finding]:
    return [
        replace(_finding(each), node=node.name, check=str(each.kind), text=str(each))
        for each in node.conditions or ()
    ]


def check_memory(config: AgentConfig) -> list[Finding]:
    memory = probes.measure_memory(config)
    if short := symptoms.judge_memory(memory):
        return [_finding(short)]
    return [ok(f"{memory.free_bytes >> 20} of {memory.size_bytes >> 20} MiB are free")]


def check_disk(config: AgentConfig) -> list[Finding]:
    drives = probes.measure_drives(config)
    full = symptoms.judge_drives(drives)
    available = "; ".join(f"{amount(each.free_bytes)} are free in {each.folder}" for each in drives)
    return [_finding(full) if full else ok(available)]


def check_layout(config: AgentConfig) -> list[Finding]:
    disks = disks_dir(config)
    replicas = disks.with_name(REPLICAS)
    with suppress(OSError):
        if lie_apart(replicas, disks):
            text = f"{disks} and {replicas} are on two file systems: this host takes no replicas"
            return [
                error(text, f"luc host drain {config.agent.node}; then mount that drive at {disks.parent}")
            ]
    return []


def check_writes(config: AgentConfig) -> list[Finding]:
    found = symptoms.judge_writes(config.agent.node or "HOST", probes.find_unwritable(config))
    return [_finding(found)] if found else []


def _finding(condition: Condition) -> Finding:
    return (error if condition.closes else warning)(condition.text, condition.fix)
