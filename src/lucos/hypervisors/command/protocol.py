"""The protocol between the driver `command` and its program. docs/reference/hypervisors.md explains it."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from lucos.api.answers import Status
from lucos.model.ready import ready

VERSION = 1

Ability = Literal["memory", "suspend", "reset"]
Name = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z0-9-]{0,31}\Z")]


@ready
class Described(msgspec.Struct, frozen=True):
    """The answer to `describe`.

    `protocol`: the version of this contract: 1.
    `name`: VMs migrate only between hosts whose programs have the same name.
    `version`: the hypervisor's version, for `luc info`.
    `user`: the account whose processes may open the disks.
    `abilities`: `memory` if it has `send`, `progress` and `abort`; `suspend` if these serve only suspends;
    `reset` if it has `reset`.
    `hardware`: for `machine`, `disk_bus`, `card_model`, `clock`, `os`, `sockets` and `threads`, the values
    that it has beside the default.
    `cpu_models`: the CPU models that guests can have here, by QEMU's names.
    `machine_type`: its newest virtual board, ending in `-VERSION`. New VMs get the oldest of all hosts.
    `bare_metal`: guests run outside the host's processes, so signals do not reach them. It has `usage`.
    """

    protocol: int
    name: Name
    version: str = ""
    user: str = "root"
    abilities: tuple[Ability, ...] = ()
    hardware: dict[str, tuple[str | int, ...]] = {}
    cpu_models: tuple[str, ...] = ()
    machine_type: Annotated[str, msgspec.Meta(pattern=r"^[\w.-]+\Z")] = "generic-1"
    bare_metal: bool = False


@ready
class Usage(msgspec.Struct, frozen=True):
    """The answer to `usage`. `others_mib` is the part of `memory_mib` that unmanaged guests have."""

    cpus: Annotated[int, msgspec.Meta(gt=0)]
    memory_mib: int
    free_mib: int
    others_mib: int = 0
    cpu_times_s: dict[str, float] = {}


class Verdict(msgspec.Struct, frozen=True):
    status: Status
    text: str
    fix: str = ""


@ready
class Checked(msgspec.Struct, frozen=True):
    findings: tuple[Verdict, ...] = ()


class Disk(msgspec.Struct, frozen=True):
    export: str
    serial: str = ""
    read_only: bool = False


class Card(msgspec.Struct, frozen=True):
    mac: str
    tap: str = ""
    bridge: str = ""
    mtu: int = 0


class Board(msgspec.Struct, frozen=True):
    """The `vm` of `start`. It stays the same from a guest's boot to its end, but for the names of exports.

    `cpus`: the number of vCPUs.
    `memory_mib`: the memory size.
    `cpu_model`: one of `cpu_models`, `host`, or empty for any.
    `machine_type`: the `machine_type` of this host or an older one.
    `hardware`: a value for each key of `hardware` above.
    `uuid`: the SMBIOS UUID.
    `serial`: the system's serial number in SMBIOS. The mini guest reads its settings there.
    `disks`: `export`, `serial` and `read_only` of each disk. The first is the boot disk.
    `cards`: `mac`, `tap`, `bridge` and `mtu` (0: default) of each NIC. A NIC without a `tap` is unplugged.
    """

    cpus: int
    memory_mib: int
    cpu_model: str
    machine_type: str
    hardware: dict[str, str | int]
    uuid: str
    serial: str
    disks: tuple[Disk, ...]
    cards: tuple[Card, ...]


@ready
class Started(msgspec.Struct, frozen=True):
    """The answer to `start`.

    `pid`: the process that runs the guest. Unless `bare_metal`, SIGSTOP must stop the guest, and SIGKILL
    must end it.
    `console`: the terminal device of its serial line.
    `screen`: the socket of its VNC server, which asks for no password.
    `ports`: the socket of each virtio-serial port, by name: `org.qemu.guest_agent.0`, `org.lucos.guest.0`.
    """

    pid: Annotated[int, msgspec.Meta(gt=1, lt=2**31)]
    console: str = ""
    screen: str = ""
    ports: dict[str, str] = {}


@ready
class Event(msgspec.Struct, frozen=True):
    """A line of `watch`. `port` and `open` belong to the event `port`."""

    event: Literal["watching", "loaded", "reset", "off", "panic", "disk-failed", "port"]
    port: str = ""
    open: bool = False


@ready
class Sent(msgspec.Struct, frozen=True):
    downtime_ms: float = 0.0


@ready
class Progress(msgspec.Struct, frozen=True):
    """The progress of a memory transfer. All fields are 0 while none is running."""

    total_mib: float = 0.0
    remaining_mib: float = 0.0
    sent_mib: float = 0.0
    rate_mibps: float = 0.0
    dirty_mibps: float = 0.0
    rounds: int = 0


@ready
class Activity(msgspec.Struct, frozen=True):
    io_count: int


@ready
class Nothing(msgspec.Struct, frozen=True):
    pass


@ready
class Failed(msgspec.Struct, frozen=True):
    error: str
    hint: str = ""
