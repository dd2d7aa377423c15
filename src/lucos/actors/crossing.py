"""Messages to the hypervisor port for a crossing: a live migration to a host of another cell.

The target boots the VM with an `Arrival`, and the source gets a `SendVm`. Both hosts then hold the VM, also
after an agent restart or a power cut: the port refuses every action except `Kill`. Only `ContinueVm` lets the
target's guest run, or the source's guest resume after a complete transfer. The source takes checkpoints
until it starts to send memory.

A held VM is sampled as `migrating`, and at the target also as `incoming`. A `Kill` is reported as
`migration-failed` at the target, and as `left` at the source of a complete transfer. After a broken transfer
the target's VM may also end by itself.
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from lucos.actors.message import Answer, Ask
from lucos.actors.performed import Performed
from lucos.common.errors import ErrorKind, LucError, Refused, from_wire
from lucos.model import Hardware, VmSpec
from lucos.model.safe_strings import Uuid
from lucos.model.vm.counted import has_devices

_Name = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.:-]{0,100}\Z")]
_Cpu = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]*(,\+[a-z0-9_.-]+)*\Z", max_length=2000)]
_Part = Literal["type", "domain", "bus", "slot", "function", "multifunction", "controller", "target", "unit"]


class Machine(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the source chose when it booted the VM. The fields are as in `VmSpec` and `Platform`.

    `addresses` has the bus address of each device, and `disks` the names of the data disks.
    A `paused` guest stays paused, wherever it ends up.
    """

    cpu: int
    memory_mib: int
    disks: tuple[str, ...] = ()
    cpu_model: _Cpu = ""
    machine: _Name = ""
    hardware: Hardware = Hardware()
    uuid: Uuid = ""
    vendor: _Name = ""
    accel: _Name = ""
    processor: Annotated[str, Meta(pattern=r"^[ -~]{0,4000}\Z")] = ""
    addresses: Annotated[dict[_Name, dict[_Part, _Name]], Meta(max_length=256)] = {}
    paused: bool = False
    generation_id: Uuid = ""

    @classmethod
    def of(cls, spec: VmSpec) -> Machine:
        """Raises `Refused` for a VM that cannot cross."""
        if spec.adopted:
            raise Refused(f"{spec.id} was adopted from libvirt, so it cannot leave its site")
        if spec.devices:
            raise Refused(has_devices(spec.id, "migrate live"), hint=f"luc stop {spec.id}, then repeat this")
        disks = tuple(sorted(disk.name for disk in spec.disks))
        return cls(spec.cpu, spec.memory_mib, disks, spec.cpu_model, spec.machine, spec.hardware, spec.uuid)

    def fit(self, spec: VmSpec) -> VmSpec:
        """The target's own spec, completed for this machine. Raises `Refused` if they disagree."""
        own = Machine.of(spec)
        if (own.cpu, own.memory_mib, own.disks) != (self.cpu, self.memory_mib, self.disks):
            why = f"{spec.id} runs with other CPUs, memory or disks than its VE has on record"
            raise Refused(why, hint=f"luc stop {spec.id} and luc start {spec.id} apply the record")
        return replace(
            spec,
            cpu_model=self.cpu_model,
            machine=self.machine,
            hardware=replace(self.hardware, **spec.hardware.chosen()),
            uuid=self.uuid,
            vendor=self.vendor,
        )


class Arrival(msgspec.Struct, frozen=True):
    """Makes a `Boot` wait for the memory and the disks that `cell` sends once, with the secret `key`.

    The disks may start with any content. Only the chunks that differ are sent.
    `leftovers` names, by volume, a detached disk of this host that probably has many of the chunks.
    """

    key: str
    cell: str
    machine: Machine
    leftovers: dict[str, str] = {}

    def hold(self) -> Crossing:
        return Crossing(self.key, self.cell, leftovers=self.leftovers, paused=self.machine.paused)


class DescribeVm(Ask["VmDescribed"], frozen=True):
    """Check that a VM can cross."""

    vm: str


class VmDescribed(Answer, frozen=True):
    """The other fields are as in `Performed`."""

    ok: bool
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
    machine: Machine | None = None

    def as_error(self) -> LucError | None:
        return None if self.ok else from_wire(self.kind, self.error)


class SendVm(Ask[Performed], frozen=True):
    """Send a live VM to the `host` of `cell` that awaits it; answered by `UnderWay` and `Performed`.

    After a success the guest is paused, and the target has its memory and has flushed all its blocks.
    `address` is that host's site link, if known. `AbortMigration` makes the transfer fail.
    An `automatic` transfer yields to commands.
    """

    vm: str
    key: str
    cell: str
    host: str
    address: str = ""
    automatic: bool = False


class ContinueVm(Ask[Performed], frozen=True):
    """End the hold and any transfer, and run the guest unless a user had paused it. Idempotent.

    Refused for another key, and for an arrival whose transfer is incomplete. A VM that a power cut has
    stopped is not started.
    """

    vm: str
    key: str


class Crossing(msgspec.Struct):
    """A host's hold on a VM. Only an arrival has a `source` cell."""

    key: str
    source: str = ""
    begun: bool = False
    complete: bool = False
    leftovers: dict[str, str] = {}
    paused: bool = False

    @property
    def sends_only_disks(self) -> bool:
        return not (self.source or self.begun)

    def check_release(self, request: ContinueVm) -> None:
        if request.key != self.key:
            raise Refused(f"{request.vm} is held for another migration")
        if self.source and not self.complete:
            raise Refused(f"{request.vm} has not arrived completely from {self.source}")

    def ending(self, change: str) -> str:
        """How to report that the held VM has `stopped` or `crashed`."""
        if self.source:
            return "migration-failed"
        return "left" if self.complete and change == "stopped" else change


def held_error(vm: str) -> Refused:
    return Refused(f"{vm} is migrating between sites", hint="luc events shows the progress")
