"""Diagnoses VMs that are paused by disk I/O errors, and reports each failure and recovery.

QEMU pauses a guest when a disk request fails. The driver resumes the guest, and QEMU retries the request. The
retry may wait for half a minute before it fails again, so a running VM has not always recovered.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from lucos.actors.ports import DISK_FAILED, DISK_RECOVERED, DISK_TROUBLE, DomainChanged, VmSample
from lucos.common.errors import ErrorKind, LucError
from lucos.disks.nbd.faults import ExportHealth, Fault
from lucos.disks.service import control
from lucos.hypervisors.disk_client import names_of
from lucos.model import VmSpec, VmState
from lucos.storage import protocol

ANSWER_S = 3.0
"""How long a sample waits for the disk service."""
CALM_S = 5.0
"""A VM has recovered after running this long without an error, if no request has been pending this long."""

Health = Mapping[str, Iterable[ExportHealth | None]] | LucError
"""The health of each VM's disks (None for a disk that is not served), or the error of the health query."""


def ask_health(folder: Path, machines: Iterable[tuple[str, VmSpec]]) -> Health:
    """Ask the disk service in `folder` about these VMs, each with its domain's UUID. Blocks."""
    try:
        found = control.ask(folder, protocol.Health(), ANSWER_S)
    except LucError as error:
        return error
    return {spec.id: [found.get(name) for name in names_of(uuid, spec)] for uuid, spec in machines}


@dataclass
class _Pause:
    began_s: float
    seen_s: float
    cause: str


class DiskPauses:
    """Tracks the VMs of host `node` that disk errors have paused. `folder` holds the disks. Does no I/O."""

    def __init__(self, node: str, folder: Path) -> None:
        self._node, self._folder = node, folder
        self._pauses: dict[str, _Pause] = {}
        self._time_s = float("-inf")

    def need_health(self, samples: Iterable[VmSample]) -> bool:
        return bool(self._pauses) or any(sample.cause is ErrorKind.DISK_FAILED for sample in samples)

    def update(self, samples: Iterable[VmSample], health: Health, time_s: float) -> list[DomainChanged]:
        """Process a reading that started at `time_s`, and return the new failures and recoveries."""
        if time_s < self._time_s:  # a later reading has overtaken it
            return []
        self._time_s, changes = time_s, []
        here = {sample.spec.id: sample for sample in samples if sample.state is not VmState.SLEEPING}
        self._pauses = {vm: pause for vm, pause in self._pauses.items() if vm in here}
        for vm, sample in here.items():
            pause = self._pauses.get(vm)
            if pause is None and sample.cause is ErrorKind.DISK_FAILED:
                unknown = f"the disk service of {self._node} knows of no error ({self._log})"
                self._pauses[vm] = _Pause(time_s, time_s, self._cause(vm, health) or unknown)
                changes.append(DomainChanged(vm, DISK_FAILED, DISK_TROUBLE + self._pauses[vm].cause))
            elif pause is not None:
                if sample.state is not VmState.RUNNING:
                    pause.seen_s = time_s
                if _is_calm(vm, health, time_s - pause.seen_s):
                    del self._pauses[vm]
                    text = f"its disk works again, {time_s - pause.began_s:.0f} s after it failed"
                    changes.append(DomainChanged(vm, DISK_RECOVERED, text))
                else:
                    pause.cause = self._cause(vm, health) or pause.cause
        return changes

    def marked(self, sample: VmSample) -> VmSample:
        """The sample with the cause as its `trouble`, unless its user or its host has paused the VM."""
        pause = self._pauses.get(sample.spec.id)
        if pause and (sample.cause or sample.state is VmState.RUNNING):
            return replace(sample, trouble=DISK_TROUBLE + pause.cause, cause=ErrorKind.DISK_FAILED)
        return replace(sample, cause=ErrorKind.NONE) if sample.cause else sample

    @property
    def _log(self) -> str:
        return f"journalctl -u luc-disks on {self._node}"

    def _cause(self, vm: str, health: Health) -> str:
        """The cause of the disk error with a suggested command, or "" if the disk service knows none."""
        service = f"the disk service of {self._node}"
        if isinstance(health, LucError):
            return f"{service} does not answer (systemctl restart luc-disks on {self._node})"
        disks = list(health.get(vm, ()))
        if None in disks:
            return f"{service} does not serve it ({self._log})"
        faults = [disk.fault for disk in disks if disk and disk.fault]
        return self._worded(min(faults, key=lambda fault: fault.age_s)) if faults else ""

    def _worded(self, fault: Fault) -> str:
        node = self._node
        if fault.message:
            return f"{fault.message} ({fault.hint or self._log})"
        if fault.errno in (errno.ENOSPC, errno.EDQUOT):
            return f"the drive of {node} is full (free some space there: df -h {self._folder})"
        return f"the drive of {node} fails: {os.strerror(fault.errno)} (dmesg and {self._log})"


def _is_calm(vm: str, health: Health, running_s: float) -> bool:
    if isinstance(health, LucError):
        return False
    return running_s >= CALM_S and all(
        disk and disk.waiting_s < CALM_S and not (disk.fault and disk.fault.age_s < CALM_S)
        for disk in health.get(vm, ())
    )
