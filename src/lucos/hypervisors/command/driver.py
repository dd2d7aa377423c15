"""The driver `command`, as `lucos.hypervisors.adapters.Driver` describes it."""

from __future__ import annotations

import asyncio
import json
import shlex
import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

from lucos.api.answers import Finding, Status
from lucos.api.findings import Check, ok
from lucos.common.errors import EnvironmentMissing, LucError
from lucos.common.plain import one_line
from lucos.hypervisors.command.adapter import CommandHypervisor, choose_accel, user_of
from lucos.hypervisors.command.machines import read_records
from lucos.hypervisors.command.process import Record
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
        found["kvm"] = partial(_check_kvm, settings)
    return found


def require(settings: HypervisorSettings) -> None:
    for finding in _check_program(settings):
        if finding.status is Status.ERROR:
            raise EnvironmentMissing(finding.text, hint=finding.fix)


def running(settings: HypervisorSettings) -> dict[str, str]:
    found = {record.spec.id: "; ".join(_kill_commands(record, settings)) for record in read_records(settings)}
    return {vm: command for vm, command in found.items() if command}


def _kill_commands(record: Record, settings: HypervisorSettings) -> Iterator[str]:
    if record.started and start_time_of(record.started.pid) == record.birth:
        yield f"kill -9 {record.started.pid}"
    if record.bare_metal:
        request = shlex.quote(json.dumps(record.request(settings.records)))
        file = settings.records / f"{record.spec.id}.json"
        yield f"echo {request} | {shlex.quote(settings.program)} clean && rm -f {file}"


def _check_kvm(settings: HypervisorSettings) -> list[Finding]:
    with suppress(LucError):  # the check `hypervisor` reports it
        if Program(settings.program).describe("tcg").bare_metal:
            return [ok("this hypervisor needs no KVM")]
    return check_kvm(settings.accel, settings.state_dir, as_root=True)


def _check_program(settings: HypervisorSettings) -> list[Finding]:
    program, accel = Program(settings.program), asyncio.run(choose_accel(settings)).accel
    answer = program.call("check", {"accel": accel}, Checked, _CHECK_S).findings
    found = [Finding("", "", each.status, one_line(each.text), one_line(each.fix)) for each in answer]
    if any(finding.status is Status.ERROR for finding in found):
        return found
    described = program.describe(accel)
    user_of(described)
    return [ok(f"{program.path} is {described.name}, and runs guests as {described.user}"), *found]
