"""The driver `command`, as `lucos.hypervisors.adapters.Driver` describes it."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Mapping
from functools import partial

from lucos.api.answers import Finding, Status
from lucos.api.findings import Check, ok
from lucos.common.errors import EnvironmentMissing
from lucos.common.plain import one_line
from lucos.hypervisors.command.adapter import CommandHypervisor, choose_accel, user_of
from lucos.hypervisors.command.machines import read_records
from lucos.hypervisors.command.program import Program
from lucos.hypervisors.command.protocol import Checked
from lucos.hypervisors.common.kvm_checks import check_kvm
from lucos.hypervisors.common.kvm_probe import QEMU
from lucos.hypervisors.settings import HypervisorSettings
from lucos.hypervisors.watchdog import start_time_of

_CHECK_S = 25.0

open_hypervisor = CommandHypervisor


def checks(settings: HypervisorSettings) -> Mapping[str, Check]:
    found = {"hypervisor": partial(_check_program, settings)}
    if shutil.which(QEMU):  # the KVM probe needs QEMU
        found["kvm"] = partial(check_kvm, settings.accel, settings.state_dir, as_root=True)
    return found


def require(settings: HypervisorSettings) -> None:
    for finding in _check_program(settings):
        if finding.status is Status.ERROR:
            raise EnvironmentMissing(finding.text, hint=finding.fix)


def running(settings: HypervisorSettings) -> dict[str, str]:
    found = ((record, record.started.pid) for record in read_records(settings) if record.started)
    return {record.spec.id: f"kill -9 {pid}" for record, pid in found if start_time_of(pid) == record.birth}


def _check_program(settings: HypervisorSettings) -> list[Finding]:
    program, accel = Program(settings.program), asyncio.run(choose_accel(settings)).accel
    answer = program.call("check", {"accel": accel}, Checked, _CHECK_S).findings
    found = [Finding("", "", each.status, one_line(each.text), one_line(each.fix)) for each in answer]
    if any(finding.status is Status.ERROR for finding in found):
        return found
    described = program.describe(accel)
    user_of(described)
    return [ok(f"{program.path} is {described.name}, and runs guests as {described.user}"), *found]
