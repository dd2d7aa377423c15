"""Checks of the host's services: the agent, the disk service, the registry."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import lucos
from lucos.actors.disks import FetchReport
from lucos.api import requests
from lucos.api.answers import Finding, Status
from lucos.api.client import Client
from lucos.api.errors import read_ending
from lucos.cluster.disk_service import disks_dir
from lucos.cluster.etcd import Health, health
from lucos.common.errors import LucError, Unreachable
from lucos.control.config import AgentConfig
from lucos.disks.nbd.core.library import Unavailable
from lucos.disks.service import control
from lucos.monitoring.doctor.findings import error, ok, warning
from lucos.resources.messages import VmView
from lucos.storage import protocol

ANSWER_S = 2.0


def start_command(unit: str, otherwise: str) -> str:
    """The command that starts a service: `systemctl` if it has a unit, else `otherwise`."""
    folders = ("/etc/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system")
    if any(Path(folder, f"{unit}.service").exists() for folder in folders):
        return f"systemctl restart {unit}"
    return otherwise


def check_agent(config: AgentConfig, file: Path) -> list[Finding]:
    try:
        answer = Client(config.agent.socket).call(requests.Ping(), answer_timeout_s=ANSWER_S)
    except Unreachable as failure:
        ending = read_ending(config.agent.socket)
        fix = ending.hint if ending else ""
        return [error(failure.message, fix or start_command("luc-agent", f"luc agent --config {file}"))]
    return judge_agent(str(answer["version"]), lucos.__version__)


def judge_agent(running: str, installed: str) -> list[Finding]:
    if running != installed:
        return [warning(f"luc {running} runs, and {installed} is installed", "systemctl restart luc-agent")]
    return [ok(f"luc {running} runs")]


def check_disk_service(config: AgentConfig) -> list[Finding]:
    if control.answers(disks_dir(config)):
        try:
            found = judge_core(control.ask(disks_dir(config), protocol.Core(), ANSWER_S))
            return found + judge_fetch(control.ask(disks_dir(config), protocol.FetchStatus(), ANSWER_S))
        except LucError:  # it is starting
            return [ok("answers")]
    fix = start_command("luc-disks", "the agent starts it")
    return [error("does not answer: VMs have no disks without it", fix)]


def judge_core(missing: Unavailable | None) -> list[Finding]:
    if missing is None:
        return [ok("answers")]
    text = f"disks are slower without the compiled core: {missing.reason}"
    return [warning(text, f"{missing.hint}; then systemctl reload luc-disks")]


def judge_fetch(report: FetchReport) -> list[Finding]:
    if report.replicas and not report.enabled:
        return [ok("replicas depend on the image store, as the background fetch is off")]
    if not report.incomplete:
        return []
    what = "disk or replica still depends" if report.incomplete == 1 else "disks or replicas still depend"
    text = f"{report.incomplete} {what} on the image store"
    if not report.failure:
        return [ok(f"{text}: luc disk ls shows the progress of the fetch")]
    fix = "free space with luc image gc or luc trash purge" if report.full else "luc image verify"
    return [warning(f"{text}: {report.failure}", f"{fix}; luc disk ls shows the disks")]


def judge_vms(node: str, vms: Iterable[VmView]) -> list[Finding]:
    """An error for each of a host's VMs that is paused by a disk error."""
    fix = "remove that cause; the VM then resumes by itself"
    return [
        Finding(node, "vms", Status.ERROR, f"{vm.instance.spec.id} is {vm.trouble}", fix)
        for vm in vms
        if vm.disk_failed
    ]


def check_registry(config: AgentConfig) -> list[Finding]:
    ending = read_ending(config.agent.socket)
    if ending and ending.removed:
        return []  # this host was removed, and the suggested repairs would harm its former cluster
    return judge_registry(health(config, ANSWER_S))


def judge_registry(state: Health) -> list[Finding]:
    """Findings from the registry's health. They are errors if it is down, as VEs then cannot change."""
    blame = warning if state.works else error
    return [blame(each.text, each.command) for each in state.problems] or [ok(state.survives)]
