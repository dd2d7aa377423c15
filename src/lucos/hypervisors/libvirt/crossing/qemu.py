"""The steps of a crossing in QEMU's monitor. Calls block."""

from __future__ import annotations

import json
from typing import Any
from xml.etree import ElementTree

from msgspec.structs import replace

from lucos.actors.crossing import Machine
from lucos.common.errors import OperationFailed, Refused
from lucos.common.retries import Attempts
from lucos.hypervisors.libvirt.domains import Domains
from lucos.hypervisors.libvirt.xml.arrival import addresses_of
from lucos.hypervisors.timeouts import STALLED_S, MigrationProgress
from lucos.model import Platform, VmState

_MIB = 2**20
_POLL_S = 0.005
_ENDED = ("none", "completed", "failed", "cancelled")
_CAPABILITIES = {"auto-converge": True} | dict.fromkeys(
    ("return-path", "pause-before-switchover", "postcopy-ram", "multifd"), False
)
_ANNOUNCEMENTS = {"initial": 50, "max": 550, "rounds": 5, "step": 100}
"""QEMU's defaults after a migration."""


def describe(domains: Domains, vm: str, platform: Platform) -> Machine:
    machine = Machine.of(domains.spec_of(vm))
    if not (paused := domains.state(vm) is VmState.PAUSED):
        domains.check_runs(vm, "only a running or paused VM migrates live between sites")
    domains.check_thawed(vm)
    domains.check_migration(vm)
    domain = ElementTree.fromstring(xml := domains.xml(vm))
    if domain.findall("devices/memory"):
        hint = f"luc stop {vm} and luc start {vm} make that memory permanent"
        raise Refused(f"{vm} cannot leave its site with hot-plugged memory", hint=hint)
    topology = {
        name: int(cpu.attrib[name]) for cpu in domain.iter("topology") for name in ("sockets", "threads")
    }
    same = topology.items() <= machine.hardware.settled().chosen().items()
    return replace(
        machine,
        machine=domain.findall("os/type")[0].attrib["machine"],
        hardware=machine.hardware if same else replace(machine.hardware, **topology),
        vendor=platform.vendor,
        accel=platform.accel,
        processor=platform.processor,
        addresses=addresses_of(xml),
        paused=paused,
        generation_id=domains.spec_of(vm).generation_id or "",
    )


def start_sending(domains: Domains, vm: str, socket: str) -> None:
    states = [{"capability": name, "state": state} for name, state in _CAPABILITIES.items()]
    _ask(domains, vm, "migrate-set-capabilities", capabilities=states)
    _ask(domains, vm, "migrate-set-parameters", **{"max-bandwidth": 2**40})
    _ask(domains, vm, "migrate", uri=f"unix:{socket}")


def progress(domains: Domains, vm: str) -> MigrationProgress | None:
    job = _ask(domains, vm, "query-migrate")
    domains.check_savable(vm)
    if (ram := job.get("ram")) is None:
        return None
    return MigrationProgress(
        elapsed_s=job.get("total-time", 0) / 1000,
        memory_total_mib=ram["total"] / _MIB,
        memory_remaining_mib=ram["remaining"] / _MIB,
        rate_mibps=ram["mbps"] * 1e6 / 8 / _MIB,
        rounds=ram["dirty-sync-count"],
        sent_mib=ram["transferred"] / _MIB,
        dirty_mibps=ram["dirty-pages-rate"] * ram["page-size"] / _MIB,
        can_wait=job.get("status") == "active",
    )


def confirm_sent(domains: Domains, vm: str) -> float:
    """Raise unless all memory was sent and the guest is paused. Returns QEMU's downtime in ms."""
    job = _ended_job(domains, vm)
    if job.get("status") != "completed" or _ask(domains, vm, "query-status")["running"]:
        raise OperationFailed(f"QEMU did not send all memory: {job.get('error-desc', 'it was interrupted')}")
    return float(job["downtime"])


def start_receiving(domains: Domains, vm: str, socket: str) -> None:
    # QEMU queues its announcements while the guest is paused, so the network learns nothing early.
    # Never set announce-rounds to 0: that frees a timer of virtio-net, and the next reset crashes QEMU.
    _ask(domains, vm, "migrate-incoming", uri=f"unix:{socket}")


def confirm_received(domains: Domains, vm: str) -> None:
    for _ in Attempts(_POLL_S, STALLED_S):
        if (status := _ask(domains, vm, "query-status")["status"]) != "inmigrate":
            break
    if status != "paused":
        raise OperationFailed(f"QEMU is in the state {status}")


def run(domains: Domains, vm: str, *, arrived: bool, paused: bool) -> None:
    """Let the guest run unless it is to stay `paused`, whatever its migration has reached."""
    if not arrived:
        _ask(domains, vm, "migrate_cancel")
        _ended_job(domains, vm)
    if not (paused or _ask(domains, vm, "query-status")["running"]):
        domains.unpause(vm)
    if arrived:
        _ask(domains, vm, "announce-self", **_ANNOUNCEMENTS)


def _ended_job(domains: Domains, vm: str) -> Any:
    for _ in Attempts(_POLL_S, STALLED_S):
        if (job := _ask(domains, vm, "query-migrate")).get("status", "none") in _ENDED:
            return job
    raise OperationFailed(f"QEMU's migration of {vm} does not end", hint="try again")


def _ask(domains: Domains, vm: str, command: str, **arguments: object) -> Any:
    import libvirt_qemu

    domains.check_thawed(vm)
    request = json.dumps({"execute": command, "arguments": arguments})
    answer = json.loads(libvirt_qemu.qemuMonitorCommand(domains.find(vm), request, 0))
    if "error" in answer:
        raise OperationFailed(f"QEMU refuses {command} for {vm}: {answer['error']['desc']}")
    return answer["return"]
