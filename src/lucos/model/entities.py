"""Nodes, VMs, virtual environments and the configuration that maps one onto the other."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import Annotated

import msgspec

from lucos.model.conditions import NO_NEW_VMS, Condition
from lucos.model.lifecycle import Restart, RestartFrom, VeState, VmState
from lucos.model.platform import Platform
from lucos.model.rules.terms import NO_TERMS, Terms
from lucos.model.safe_strings import Address, MacAddress, Uuid, VmId
from lucos.model.ve.allow_rules import Allow
from lucos.model.ve.network import Interface, LanLink, Network, Publish
from lucos.model.vm.data_disk import DataDisk
from lucos.model.vm.durability import HOST
from lucos.model.vm.hardware import Hardware
from lucos.model.vm.limits import NO_LIMITS, Limits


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
    """The settings for cloud-init. `ssh_keys` open the account `user`; "" is the image's default account.

    `lucos.hypervisors.ssh_host_keys` derives the VMs' ssh host keys from `host_seed`.
    """

    user_data: str = ""
    ssh_keys: tuple[str, ...] = ()
    user: str = ""
    host_seed: str = ""


class Adopted(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM taken over from libvirt, where it has this `name`. `stays` says why it cannot leave its host."""

    name: str
    stays: str = ""


class VmSpec(msgspec.Struct, frozen=True):
    """The description of a VM. The hypervisor stores it with the VM, so it follows every migration.

    docs/reference/ve-files.md describes the fields that users set. The others:
    `id`: `VE.name`, unique in the LUC.
    `constraints`: the rules of the VE that concern this VM.
    `leased`: the VM runs only while its host holds a lease, so another host may safely restart it.
    `interface`: the link to the VE's network. `lan`, `cards`: links to LANs. `leases`: their DHCP addresses.
    `cpu_model`, `machine`: libvirt's names. If empty, the VM boots with what all hosts offer.
    `adopted`: the VM keeps its libvirt definition, with disks and networks.
    `fresh`: the disk is deleted when the VM ends. `disks`: data disks.
    `lan_allow`: firewall rules on LANs; None allows all. `cdroms`: the image in each drive, or "".
    `vendor`: who made the processor that its memory comes from. Empty for a VM that boots.
    `unset`: the fields that its file leaves open, so that their values here are not the user's.
    `waits_for_host`: its file does not let it restart with older data, if its host is lost.
    `other_site`: the replicas of its disks belong on another site than its host's.
    `image_hardware`: what its image will add to `hardware` at its boot, beyond the usual. Only for placement.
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
    vendor: str = ""
    unset: tuple[str, ...] = ()
    shutdown_timeout_s: Annotated[float, msgspec.Meta(gt=0)] = 600.0
    waits_for_host: bool = False
    other_site: bool = False
    near: str | msgspec.UnsetType = msgspec.UNSET
    image_hardware: Hardware | msgspec.UnsetType = msgspec.UNSET

    @property
    def near_to(self) -> str:
        """Its rule `near`; "" if it has none."""
        return "" if self.near is msgspec.UNSET else self.near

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
    """A host. Its VMs may use `capacity`. A draining host must end up empty.

    One that is not `online` is in standby: it runs nothing until it is woken.
    `drive_mib`: how much more its drive takes of disks, if it has said so.
    `terms`: what the rules of the LUC ask of it. A host of an earlier release names none, and keeps none.
    `conditions`: what is wrong with the host itself, if anything.
    """

    name: str
    capacity: Resources
    site: str = ""
    draining: bool = False
    online: bool = True
    platform: Platform = Platform()
    drive_mib: int | msgspec.UnsetType = msgspec.UNSET
    terms: Terms | msgspec.UnsetType = msgspec.UNSET
    conditions: tuple[Condition, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def closure(self) -> str:
        """Says which condition keeps new VMs off this host; "" if none does."""
        closing = (each.text for each in self.conditions or () if each.closes)
        return next((f"{self.name} {NO_NEW_VMS}: {text}" for text in closing), "")

    @property
    def kept_terms(self) -> Terms:
        return self.terms or NO_TERMS

    def refusal(self, ve: str) -> str:
        """Why a condition or the rules of the LUC let no VM of this VE come here; "" if they do."""
        return (self.closure if self.conditions else "") or self.rules_refusal(ve)

    def rules_refusal(self, ve: str) -> str:
        if not self.terms:
            return ""
        if bar := self.terms.bar(ve):
            return f"the rules of the LUC keep {ve} off {self.name}: {bar}"
        return self.terms.closed_for(ve) and f"{self.name} {self.terms.closed}"

    @property
    def unreserved(self) -> Resources:
        """Its capacity without the limits of its terms."""
        return self.capacity + Resources(self.kept_terms.reserved_pct, self.kept_terms.reserved_mib)

    def under(self, terms: Terms, offered: Resources) -> Node:
        """The node with these terms, and with what they leave of `offered` as its capacity."""
        left = Resources(
            terms.left_of("cpu_pct", offered.cpu_pct), terms.left_of("memory_mib", offered.memory_mib)
        )
        kept = offered - left
        terms = msgspec.structs.replace(terms, reserved_pct=kept.cpu_pct, reserved_mib=kept.memory_mib)
        return msgspec.structs.replace(self, capacity=left, terms=terms)

    @property
    def drive_room_mib(self) -> float:
        """A host that has not said it takes any disk."""
        return inf if self.drive_mib is msgspec.UNSET else self.drive_mib


class Instance(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM in a configuration: where (None when it holds no node), its state and what it demands now.

    `disk_mib`: how much of its disks its host has; 0 if unknown. `move_cost` says what a move copies.
    `anchored`: its disks are large, and no overload of its host has lasted as long as their copy would.
    `replica`: the host that has the most of its disks in step, which is `replica_mib`; "" if none has any.
    `tethered`: it is anchored, but may move to `replica`, as that copies little.
    """

    spec: VmSpec
    node: str | None
    state: VmState
    demand: Resources
    disk_mib: int = 0
    anchored: bool = False
    replica: str = ""
    replica_mib: int = 0
    tethered: bool = False

    @property
    def stays(self) -> bool:
        """Whether no load is a reason to move it now."""
        return self.anchored and not self.tethered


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
    """[reliability] of a VE file. A period of 0 turns its feature off.

    The VE gets a checkpoint every `checkpoint_every_s`, and the newest `checkpoints_kept` remain. A guest
    is asked for a sign of life every `heartbeat_s`.
    """

    restart: Restart = Restart.NEVER
    restart_from: RestartFrom = RestartFrom.CHECKPOINT
    checkpoint_every_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    checkpoints_kept: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 3
    checkpoint_memory: bool = False
    heartbeat_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0


class VirtualEnvironment(msgspec.Struct, frozen=True):
    """A group of VMs with one life cycle. `constraints` use full VM ids.

    `state`: in the registry, the goal. `settled`: the VE has reached that goal.
    `life`: distinguishes the VE from earlier ones of its name, and changes at each restore.
    `restored`: the checkpoint from which this life started; 0 for the images.
    `sleep`: the number of a suspension from which some VMs may not have resumed yet; 0 for none.
    `off`: VMs that stay stopped until a user starts them.
    `stopping`, `deleting`, `leaving`: VMs that `luc stop`, `luc rm` and `luc apply` have yet to end.
    `owner`: the user who started it first; "" if an earlier release wrote the record.
    `tags`: None if its file names none. Such a file leaves the tags of a VE as they are.
    `publish`, `publish_udp`: its TCP and UDP ports. They are apart, as 0.2.0 would take all for TCP ports.
    `after`: the VEs that come back before it after a power cut.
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
    stopping: tuple[str, ...] = ()
    deleting: tuple[str, ...] = ()
    owner: str = ""
    tags: tuple[str, ...] | None = None
    publish_udp: tuple[Publish, ...] = ()
    after: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET

    @property
    def published(self) -> tuple[Publish, ...]:
        return (*self.publish, *self.publish_udp)

    @property
    def ending(self) -> tuple[str, ...]:
        return (*self.stopping, *self.deleting, *self.leaving)

    @property
    def on(self) -> tuple[VmSpec, ...]:
        """The VMs that are neither off nor about to end."""
        others = {*self.off, *self.ending}
        return tuple(vm for vm in self.vms if vm.id not in others)


class VeCheckpoint(msgspec.Struct, frozen=True):
    """All VMs of a VE at one instant. Later checkpoints have higher numbers.

    `disks` maps each VM, and the image name of each data disk, to an image version (`NAME@N`). `time_s` is
    Unix time, for display. A `void` checkpoint only reserves its number. The memory of suspended VMs is
    always stored; with `memory`, that of all VMs that ran. `volumes` has the ids of the volumes that
    `disks` meant. Without one, it means the volume that has the name now.
    """

    number: int
    ve: VirtualEnvironment
    time_s: float = 0.0
    note: str = ""
    disks: dict[str, str] = {}
    void: bool = False
    memory: bool = False
    volumes: dict[str, str] = {}
