"""The conditions of a host as findings. Without an agent, one measurement must do."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.agent.config import AgentConfig
from lucos.agent.doctor import probes
from lucos.agent.doctor.findings import error, ok, warning
from lucos.api.answers import Finding
from lucos.model import Node
from lucos.model.conditions import Condition
from lucos.plain import amount
from lucos.resources.host import symptoms


def judge_conditions(node: Node) -> list[Finding]:
    return [
        replace(_finding(each), node=node.name, check=str(each.kind), text=str(each))
        for each in node.conditions or ()
    ]


def check_memory() -> list[Finding]:
    memory = probes.measure_memory()
    if short := symptoms.judge_memory(memory):
        return [_finding(short)]
    return [ok(f"{memory.free_bytes >> 20} of {memory.size_bytes >> 20} MiB are free")]


def check_disk(config: AgentConfig) -> list[Finding]:
    drives = probes.measure_drives(config)
    if full := symptoms.judge_drives(drives):
        return [_finding(full)]
    return [ok("; ".join(f"{amount(each.free_bytes)} are free in {each.folder}" for each in drives))]


def check_writes(config: AgentConfig) -> list[Finding]:
    found = symptoms.judge_writes(config.agent.node or "HOST", probes.find_unwritable(config))
    return [_finding(found)] if found else []


def _finding(condition: Condition) -> Finding:
    return (error if condition.closes else warning)(condition.text, condition.fix)
