"""Nodes, VMs, virtual environments and the configuration that maps one onto the other."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Annotated

import msgspec

from lucos.model.access import Allow
from lucos.model.checked import Address, MacAddress, Uuid, VmId
from lucos.model.datadisk import DataDisk
from lucos.model.durability import HOST
from lucos.model.hardware import Hardware
from lucos.model.lifecycle import Restart, RestartFrom, VeState, VmState
from lucos.model.limits import NO_LIMITS, Limits
from lucos.model.network import Interface, LanLink, Network, Publish
from lucos.model.platform import Platform


class Resources(msgspec.Struct, frozen=True):
    """An amount of each resource: CPU in percent of one core (250 = two and a half cores), memory in MiB."""

    cpu_pct: float = 0.0
    memory_mib: float = 0.0

    def __add__(self, other: Resources) -> Resources:
        return Resources(self.cpu_pct + other.cpu_pct, self.memory_mib + other.memory_mib)

    def __sub__(self, other: Resources) -> Resources:
        return Resources(self.cpu_pct - other.cpu_pct, self.memory_mib - other.memory_mib)

    def fits(self, room: Resources) -> bool:
        """Whether this amount fits in `room` (a thousandth of slack absorbs rounding)."""
        return self.cpu_pct <= room.cpu_pct + 1e-3 and self.memory_mib <= room.memory_mib + 1e-3


class Constraint(msgspec.Struct, frozen=True, omit_defaults=True):
    """One rule over VMs and nodes, names resolved; `lucos.placement.constraints` gives each kind its meaning.

    A kind's `Signature` says which fields it takes. `continuous` rules hold at every instant of a plan,
    discrete ones only in its result. A rule with a `weight` is soft: breaking it costs that much. `sets` are
    sets of VMs, `groups` of nodes. `relocate` lets a continuous group move as one. `label` says where the
    rule comes from (`web.luc:12`), for people.
    """

    kind: str
    vms: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    continuous: bool = True
    sets: tuple[tuple[str, ...], ...] = ()
    groups: tuple[tuple[str, ...], ...] = ()
    resource: str = ""
    amount: float = 0.0
    weight: int = 0
    relocate: bool = False
    label: str = ""

    @property
    def members(self) -> tuple[str, ...]:
        """The VMs that it names; a rule that names none binds all."""
        return (*self.vms, *(vm for names in self.sets for vm in names)) if self.sets else self.vms

    def __str__(self) -> str:
        parts = [_braced(names) for names in (self.vms, self.nodes) if names]
        parts += [_braced([_braced(part) for part in many]) for many in (self.sets, self.groups) if many]
        parts += [self.resource] * bool(self.resource) + [f"{self.amount:g}"] * bool(self.amount)
        soft = f"~{self.weight} " if self.weight else ""
        return f"{'' if self.continuous else '>> '}{soft}{self.kind}({', '.join(parts)})"


def _braced(names: Sequence[str], shown_max: int = 8) -> str:
    """`{a, b, ... 3 more}`: what is long is cut, so that a message stays readable."""
    shown = [*names[:shown_max], *([f"... {len(names) - shown_max} more"] if len(names) > shown_max else [])]
    return f"{{{', '.join(shown)}}}"


class CloudInit(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings for cloud-init. `ssh_keys` open the account `user`, "" for the image's own.

    From `host_seed` follow the keys by which the VMs' ssh servers are known (`lucos.hypervisors.hostkeys`).
    """

    user_data: str = ""
    ssh_keys: tuple[str, ...] = ()
    user: str = ""
    host_seed: str = ""


class Adopted(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM that libvirt ran before us, called `name` there. `stays` says why it cannot leave its host."""

    name: str
    stays: str = ""


class VmSpec(msgspec.Struct, frozen=True):
    """What a VM is, wherever it runs; travels in the hypervisor's own record of the VM.

    `id` is unique in the LUC: `VE.name`. `constraints` are those of its VE that speak about it.
    `cpu` counts virtual CPUs. One that is `leased` may be started again elsewhere when its host is lost: it
    runs only while its host holds its lease. Each `heartbeat_s` (0: never) its guest gives a sign of life.
    `interface` links it to the network of its VE, if there is one. `cpu_model` has libvirt's name, or is
    "host"; a VM without it or a `machine` type is given what all hosts have when it boots. One that was
    `adopted` keeps what libvirt knows of it: its disks, its networks, its definition. A `fresh` one begins
    with its image each time: nothing is kept of its disk when it ends. Its disk has `disk_gib` at least, 0
    for as much as its image. `lan` links it to a LAN of its hosts, and so do further `cards`; `leases` is
    what DHCP gave these. `disks` are its data disks. It can grow to `cpu_max` and `memory_max_mib`.
    `lan_allow` says who may reach it on LANs (None: all). Its guest reads `uuid` from the mainboard.
    `durability` says how much of what it writes may be lost with its host. `cdroms` has the image in each CD
    drive, "" for an empty drive. A VM without an `image` begins with an empty disk.
    """

    id: VmId
    ve: str
    image: str
    cpu: int = 1
    memory_mib: int = 96
    workload: str = "idle"
    constraints: tuple[Constraint, ...] = ()
    leased: bool = False
    heartbeat_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    interface: Interface | None = None
    cloud_init: CloudInit | None = None
    cpu_model: str = ""
    machine: str = ""
    adopted: Adopted | None = None
    fresh: bool = False
    disk_gib: int = 0
    lan: LanLink | None = None
    disks: tuple[DataDisk, ...] = ()
    durability: str = HOST
    hardware: Hardware = Hardware()
    cdroms: tuple[str, ...] = ()
    cards: tuple[LanLink, ...] = ()
    leases: tuple[tuple[MacAddress, Address], ...] = ()
    cpu_max: int = 0
    memory_max_mib: int = 0
    limits: Limits = NO_LIMITS
    lan_allow: tuple[Allow, ...] | None = None
    uuid: Uuid = ""

    @property
    def links(self) -> tuple[LanLink, ...]:
        """Its cards outside the network of its VE."""
        return (self.lan, *self.cards) if self.lan else self.cards

    @property
    def lan_names(self) -> tuple[str, ...]:
        """The LANs that its host must have."""
        return tuple(link.lan for link in self.links if link.lan) if self.lan or self.cards else ()

    def address_on(self, link: LanLink) -> str:
        """Without its prefix length; "" until DHCP has given one."""
        return link.address.partition("/")[0] or dict(self.leases).get(link.mac, "")


class Node(msgspec.Struct, frozen=True):
    """A host: `capacity` is what its VMs may use; a draining node must end up empty.

    One that is not `online` is in standby: it runs nothing until it is woken.
    """

    name: str
    capacity: Resources
    site: str = ""
    draining: bool = False
    online: bool = True
    platform: Platform = Platform()


class Instance(msgspec.Struct, frozen=True):
    """A VM in a configuration: where (None when it holds no node), its state and what it demands now."""

    spec: VmSpec
    node: str | None
    state: VmState
    demand: Resources


class Configuration(msgspec.Struct, frozen=True):
    """Which VM is where, with what each node offers. Treat the mappings as read-only."""

    nodes: dict[str, Node] = {}
    instances: dict[str, Instance] = {}

    def on(self, node: str) -> Iterator[Instance]:
        """The instances that hold resources of `node`."""
        return (i for i in self.instances.values() if i.node == node)

    def load(self, node: str) -> Resources:
        """Demand of all instances on `node`."""
        return sum((i.demand for i in self.on(node)), Resources())

    def moved(self, vm: str, node: str) -> Configuration:
        """The configuration after `vm` went to `node`."""
        there = msgspec.structs.replace(self.instances[vm], node=node)
        return Configuration(self.nodes, {**self.instances, vm: there})


class Reliability(msgspec.Struct, frozen=True):
    """What is done so that nothing of a VE is lost; 0 seconds mean not at all.

    Checkpoints of the whole VE are taken every `checkpoint_every_s` (with `checkpoint_memory` they hold its
    memory too), and the newest `checkpoints_kept` remain. A guest that gives no sign of life for three times
    `heartbeat_s` has failed.
    """

    restart: Restart = Restart.NEVER
    restart_from: RestartFrom = RestartFrom.CHECKPOINT
    checkpoint_every_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    checkpoints_kept: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 3
    checkpoint_memory: bool = False
    heartbeat_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class VirtualEnvironment(msgspec.Struct, frozen=True):
    """A group of VMs with one life (the seeds' VE, or vjob). `constraints` speak of full VM ids.

    On record, `state` is its goal; it is `settled` when it is known to have become that. `life` tells
    it from others that had its name before, and from itself before it was restored. `restored` is the number
    of the checkpoint that this life began from (0: its images), `sleep` that of the sleep from which not all
    of its VMs are known to have woken (0: none). VMs that are `off` stay so until somebody starts them.
    What it does `publish` can be reached through any host.
    """

    name: str
    vms: tuple[VmSpec, ...]
    constraints: tuple[Constraint, ...] = ()
    state: VeState = VeState.WAITING
    source: str = ""
    reliability: Reliability = Reliability()
    settled: bool = True
    leaving: tuple[str, ...] = ()
    life: int = 0
    restored: int = 0
    network: Network | None = None
    sleep: int = 0
    off: tuple[str, ...] = ()
    publish: tuple[Publish, ...] = ()


class VeCheckpoint(msgspec.Struct, frozen=True):
    """All VMs of a VE as they were at one instant; numbers grow.

    `ve` is what it was then, `disks` has the version of an image (`NAME@N`) for each VM, `time_s` is Unix
    time, for people. One that is `void` is no checkpoint: it keeps its number from being used.
    The memory of VMs that slept is kept beside their disks, with `memory` that of all.
    Data disks are in `disks` under the names of their images.
    """

    number: int
    ve: VirtualEnvironment
    time_s: float = 0.0
    note: str = ""
    disks: dict[str, str] = {}
    void: bool = False
    memory: bool = False
