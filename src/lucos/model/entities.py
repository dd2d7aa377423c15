"""Hosts, VMs, virtual environments and the configuration that maps one onto the other."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Annotated

import msgspec

from lucos.model.conditions import NO_NEW_VMS, Condition
from lucos.model.lifecycle import HOLDING, Restart, RestartFrom, VeState, VmState
from lucos.model.platform import Platform
from lucos.model.rules.terms import NO_TERMS, Terms
from lucos.model.safe_strings import Address, MacAddress, Uuid, VmId
from lucos.model.ve.allow_rules import Allow
from lucos.model.ve.network import Interface, LanLink, Network, Publish
from lucos.model.ve.span import SpanRef
from lucos.model.vm.boot_disk import BootSwap
from lucos.model.vm.counted import NO_COUNTS, Counts, Devices, device_resource, total
from lucos.model.vm.data_disk import DataDisk
from lucos.model.vm.durability import HOST, REPLICATED, Standby
from lucos.model.vm.hardware import Hardware
from lucos.model.vm.limits import NO_LIMITS, Limits
from lucos.model.vm.pools import DEFAULT_POOL, PoolName
from lucos.model.vm.slot import Slots
from lucos.model.vm.tuning import CORES, THREADS, tuning_counts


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
    """One rule over VMs and hosts, names resolved; `lucos.placement.constraints` gives each kind its meaning.

    A kind's `Signature` says which fields it takes. `continuous` rules hold at every instant of a plan,
    discrete ones only in its result. A rule with a `weight` is soft: breaking it costs that much. `sets` are
    sets of VMs, `groups` of hosts. `relocate` lets a continuous group move as one. `label` says where the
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
        """The VMs that the rule names. A rule that names no VMs applies to all VMs."""
        return (*self.vms, *(vm for names in self.sets for vm in names)) if self.sets else self.vms

    def __str__(self) -> str:
        parts = [_braced(names) for names in (self.vms, self.nodes) if names]
        parts += [_braced([_braced(part) for part in many]) for many in (self.sets, self.groups) if many]
        parts += ([self.resource] if self.resource else []) + ([f"{self.amount:g}"] if self.amount else [])
        soft = f"~{self.weight} " if self.weight else ""
        return f"{'' if self.continuous else '>> '}{soft}{self.kind}({', '.join(parts)})"


def _braced(names: Sequence[str], shown_max: int = 8) -> str:
    """Format names as `{a, b, ... 3 more}`. Long lists are truncated to keep messages readable."""
    shown = [*names[:shown_max], *([f"... {len(names) - shown_max} more"] if len(names) > shown_max else [])]
    return f"{{{', '.join(shown)}}}"


class CloudInit(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings for cloud-init. `ssh_keys` open the account `user`; "" is the image's default account.

    `lucos.hypervisors.ssh_host_keys` derives the VMs' ssh host keys from `host_seed`.
    `identity`: the instance id, which also selects the host key; "" means the VM's id. It survives a rename.
    `generation`: differs for each new boot disk. It extends the instance id, and leaves the host key alone.
    `copied`: the disk comes from another VM, so the guest needs a new machine id.
    `clone_of`: the instances whose once-only user data does not run again in this guest.
    `nic_numbers`: the N of each NIC's name ethN, unless it is the NIC's position. See `lucos.model.vm.nics`.
    """

    user_data: str = ""
    ssh_keys: tuple[str, ...] = ()
    user: str = ""
    host_seed: str = ""
    identity: str = ""
    copied: bool = False
    clone_of: tuple[str, ...] = ()
    nic_numbers: tuple[tuple[str, int], ...] = ()
    generation: str = ""

    @property
    def as_in_file(self) -> CloudInit:
        """The settings without the values that the cluster assigns."""
        return CloudInit(self.user_data, self.ssh_keys, self.user)


class Adopted(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM taken over from libvirt, where it has this `name`. `stays` says why it cannot leave its host."""

    name: str
    stays: str = ""


class VmSpec(msgspec.Struct, frozen=True):
    """The description of a VM. The hypervisor stores it with the VM, so it follows every migration.

    docs/reference/ve-files.md describes the fields that users set. The others:
    `id`: `VE.name`, unique in the cluster.
    `constraints`: the rules of the VE that concern this VM.
    `leased`: the VM runs only while its host holds a lease, so failover is safe.
    `interface`: the NIC on the VE's network. `lan`, `cards`: NICs on LANs. `leases`: their DHCP addresses.
    `cpu_model`, `machine`: libvirt's names. If empty, the VM boots with values that all hosts support.
    `adopted`: the VM keeps its libvirt definition, with disks and networks.
    `fresh`: the disk is deleted when the VM stops. `disks`: data disks.
    `lan_allow`: firewall rules on LANs; None allows all. `cdroms`: the image in each drive, or "".
    `vendor`: the CPU vendor of the host that the VM's memory comes from. Empty for a VM that boots.
    `unset`: the fields that the VE file omits. The user did not choose their values here.
    `waits_for_host`: the VE file forbids a failover with older data when the host is lost.
    `other_site`: the replicas of the VM's disks must be on a different site than its host.
    `image_hardware`: non-default values that the image adds to `hardware` at boot. Only for placement.
    `nic_slots`: the key `slot` of `interface`, then of each of `links`. 0 is none, and never comes last.
    `generation_id`: the VM generation ID that the guest sees. Its host sets it at each start.
    `slots`: where its devices are, once that is not the default. See `lucos.model.vm.layout`.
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
    notes: str | msgspec.UnsetType = msgspec.UNSET
    protected: bool | msgspec.UnsetType = msgspec.UNSET
    pool: PoolName | msgspec.UnsetType = msgspec.UNSET
    devices: Devices | msgspec.UnsetType = msgspec.UNSET
    overflow: bool | msgspec.UnsetType = msgspec.UNSET
    downtime_max_ms: int | msgspec.UnsetType = msgspec.UNSET
    nic_slots: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    enroll_2023_cas: bool | msgspec.UnsetType = msgspec.UNSET
    generation_id: Uuid | msgspec.UnsetType = msgspec.UNSET
    slots: Slots | msgspec.UnsetType = msgspec.UNSET

    @property
    def counted(self) -> Counts:
        """The counted resources that the VM holds on its host."""
        if not (self.devices or self.hardware.dedicated_cores or self.hardware.huge_pages):
            return NO_COUNTS
        devices = {device_resource(name): count for name, count in self.devices or ()}
        return devices | tuning_counts(self.hardware, self.cpu, self.memory_mib)

    @property
    def plain_mib(self) -> int:
        """The ordinary memory that the VM takes from its host. Huge pages are counted apart."""
        return 0 if self.hardware.huge_pages else self.memory_mib

    def held_pct(self, wanted_pct: float, host: Node | None = None) -> float:
        """The CPU that the VM takes from its host. Dedicated cores serve no other VM, even while idle."""
        if not self.hardware.dedicated_cores:
            return wanted_pct
        offered = (host.counted if host else None) or {}
        smt = offered.get(THREADS, 0) // (offered.get(CORES) or 1)
        return 100.0 * max(self.cpu, self.counted[CORES] * smt)

    def for_memory(self, volume: str, *, replicated: bool) -> VmSpec:
        """A stand-in for the VM, whose only disk is this memory volume."""
        spec = VmSpec(volume, self.ve, "", leased=self.leased, other_site=self.other_site, pool=self.pool)
        return msgspec.structs.replace(spec, durability=REPLICATED if replicated else HOST)

    def pool_of(self, disk: DataDisk | None = None) -> str:
        """The pool of the boot disk, or of a data disk."""
        return (disk.pool if disk else "") or self.pool or DEFAULT_POOL

    @property
    def needs_store(self) -> bool:
        """Whether its `durability` names the image store: by an interval, or as the source of a failover."""
        fails_over = self.leased and not self.waits_for_host
        return self.durability != REPLICATED and (fails_over or self.durability != HOST)

    @property
    def pools(self) -> tuple[str, ...]:
        """The pools that the VM's host must provide, besides the default pool."""
        if not (self.pool or self.disks):
            return ()
        return tuple(sorted({self.pool_of(), *map(self.pool_of, self.disks)} - {DEFAULT_POOL}))

    @property
    def near_to(self) -> str:
        """The value of the VM's `near` rule; "" if it has none."""
        return "" if self.near is msgspec.UNSET else self.near

    @property
    def instance_id(self) -> str:
        return (self.cloud_init.identity if self.cloud_init else "") or self.id

    @property
    def cloud_instance_id(self) -> str:
        """The instance id that cloud-init sees."""
        generation = self.cloud_init and self.cloud_init.generation
        return f"{self.instance_id}.{generation}" if generation else self.instance_id

    @property
    def links(self) -> tuple[LanLink, ...]:
        """The VM's NICs, except the NIC on the VE's network."""
        return (self.lan, *self.cards) if self.lan else self.cards

    @property
    def lan_names(self) -> tuple[str, ...]:
        """The LANs that the VM's host must provide."""
        return tuple(link.lan for link in self.links if link.lan) if self.lan or self.cards else ()

    def with_grants_of(self, wanted: VmSpec) -> VmSpec:
        """The same NICs, with the grants of `wanted`."""
        lan = self.lan and self.lan.with_grants_of(wanted.links)
        cards = tuple(link.with_grants_of(wanted.links) for link in self.cards)
        return msgspec.structs.replace(self, lan=lan, cards=cards)

    def named_as(self, other: VmSpec) -> VmSpec:
        """The spec in saved memory, with the names that the VE's record has by now."""
        replace, cloud_init = msgspec.structs.replace, self.cloud_init
        if cloud_init and self.id != other.id:
            cloud_init = replace(cloud_init, identity=self.instance_id)
        return replace(self, id=other.id, ve=other.ve, constraints=other.constraints, cloud_init=cloud_init)

    def address_on(self, link: LanLink) -> str:
        """The NIC's IP address, without prefix length; "" until DHCP has assigned one."""
        return link.address.partition("/")[0] or dict(self.leases).get(link.mac, "")


class Node(msgspec.Struct, frozen=True):
    """A host. Its VMs may use `capacity`. A draining host must end up empty.

    A host that is not `online` is in standby: it runs nothing until it is woken.
    `drive_mib`: the free space for more disks, if the host has reported it.
    `terms`: the cluster rules for this host.
    `conditions`: the host's own faults, if any.
    `witness`: the host only votes in the registry.
    `pools`: like `drive_mib`, for each available pool besides the default pool.
    `shared_pools`: its pools on NFS or CephFS, even while they are unavailable.
    `counted`: its counted resources, including those that its VMs hold.
    `promised`: by VM that boots or migrates here, the counted resources that are reserved for it.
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
    witness: bool | msgspec.UnsetType = msgspec.UNSET
    pools: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    shared_pools: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    counted: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    promised: dict[str, dict[str, int]] | msgspec.UnsetType = msgspec.UNSET

    def free_counted(self, vms: Iterable[Instance]) -> Counts:
        """The counted resources that these VMs of the host and the incoming VMs leave."""
        if not self.counted:
            return NO_COUNTS
        held = {vm.spec.id: vm.spec.counted for vm in vms if vm.state in HOLDING}
        used = total({**held, **(self.promised or {})}.values())
        return {resource: max(count - used[resource], 0) for resource, count in self.counted.items()}

    def lacked_pool(self, spec: VmSpec) -> str:
        """The first of the VM's pools that is not available here, as a phrase; "" if there is none."""
        return next((f"the pool {pool}" for pool in spec.pools if pool not in (self.pools or ())), "")

    @property
    def closure(self) -> str:
        """Says which condition keeps new VMs off this host; "" if none does."""
        closing = (each.text for each in self.conditions or () if each.closes)
        return next((f"{self.name} {NO_NEW_VMS}: {text}" for text in closing), "")

    @property
    def kept_terms(self) -> Terms:
        return self.terms or NO_TERMS

    def refusal(self, ve: str) -> str:
        """Why a condition or a cluster rule keeps this VE's VMs off the host; "" if they are allowed."""
        if self.witness:
            return f"{self.name} is a witness, which runs no VMs"
        return (self.closure if self.conditions else "") or self.rules_refusal(ve)

    def rules_refusal(self, ve: str) -> str:
        if not self.terms:
            return ""
        if bar := self.terms.bar(ve):
            return f"the rules of the cluster keep {ve} off {self.name}: {bar}"
        return self.terms.closed_for(ve) and f"{self.name} {self.terms.closed}"

    @property
    def unreserved(self) -> Resources:
        """The host's capacity before cluster rules reserve part of it."""
        return self.capacity + Resources(self.kept_terms.reserved_pct, self.kept_terms.reserved_mib)

    def under(self, terms: Terms, offered: Resources) -> Node:
        """A copy of the host with these terms. Its capacity is `offered` minus the terms' reservations."""
        left = Resources(
            terms.left_of("cpu_pct", offered.cpu_pct), terms.left_of("memory_mib", offered.memory_mib)
        )
        kept = offered - left
        terms = msgspec.structs.replace(terms, reserved_pct=kept.cpu_pct, reserved_mib=kept.memory_mib)
        return msgspec.structs.replace(self, capacity=left, terms=terms)

    @property
    def drive_room_mib(self) -> float:
        """The free space for more disks; infinite if the host has not reported it."""
        return inf if self.drive_mib is msgspec.UNSET else self.drive_mib


class Instance(msgspec.Struct, frozen=True, omit_defaults=True):
    """A VM in a configuration: its host (None if it occupies none), its state and its current demand.

    `disk_mib`: the disk data on its host; 0 if unknown. `move_cost` says what a migration copies.
    `anchored`: its disks are large, and no overload of its host has lasted as long as copying them takes.
    `replica`: the host with the most disk data in sync, `replica_mib` in total; "" if there is none.
    `tethered`: the VM is anchored, but may migrate to `replica`, which copies little data.
    `pool_mib`: the parts of `disk_mib` that belong in other pools than the default pool.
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
    pool_mib: dict[str, int] | msgspec.UnsetType = msgspec.UNSET

    @property
    def stays(self) -> bool:
        """Whether the VM is currently exempt from load-driven migration."""
        return (self.anchored and not self.tethered) or self.spec.devices is not msgspec.UNSET


class Configuration(msgspec.Struct, frozen=True):
    """Which VM is where, with what each host offers. Treat the mappings as read-only."""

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

    The VE gets a checkpoint every `checkpoint_every_s`, and the newest `checkpoints_kept` remain. Each guest
    is probed every `heartbeat_s`. `standby`: how often the disks are copied to which autonomous site.
    """

    restart: Restart = Restart.NEVER
    restart_from: RestartFrom = RestartFrom.CHECKPOINT
    checkpoint_every_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    checkpoints_kept: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 3
    checkpoint_memory: bool = False
    heartbeat_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    standby: Standby | msgspec.UnsetType = msgspec.UNSET


class VirtualEnvironment(msgspec.Struct, frozen=True):
    """A group of VMs with one life cycle. `constraints` use full VM ids.

    `state`: in the registry, the desired state. `settled`: the VE has reached that state.
    `life`: a generation that distinguishes the VE from earlier VEs of that name. Each restore changes it.
    `restored`: the checkpoint from which this generation started; 0 for the images.
    `sleep`: the number of a suspension from which some VMs may not have resumed yet; 0 for none.
    `off`: VMs that stay stopped until a user starts them.
    `stopping`, `deleting`, `leaving`: VMs that `luc stop`, `luc rm` and `luc apply` have yet to stop.
    `rebooting`: VMs that `luc reboot` or `luc rename` shuts down, and that must start again.
    `booted_mib`: the present memory of VMs with a pending growth, for a failover that lacks capacity.
    `owner`: the user who first started the VE; "" if an earlier release wrote the record.
    `tags`: None if the VE file has no tags. Applying such a file leaves the VE's tags unchanged.
    `publish`, `publish_udp`: TCP and UDP ports. They are separate, as 0.2.0 would treat all ports as TCP.
    `after`: the VEs that start before this VE after a power cut.
    `sites`: the autonomous sites that the VE file names, each with the VMs that first start there.
    `renaming`: the VE's old name, while `luc rename` is changing the VE or one of its VMs.
    `boot_swaps`: by VM, the replacement of its boot disk that is decided, and not yet done.
    `span`: set if the record is, or was, one site's part of a VE that spans autonomous sites.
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
    sites: dict[str, tuple[str, ...]] | msgspec.UnsetType = msgspec.UNSET
    span: SpanRef | msgspec.UnsetType = msgspec.UNSET
    rebooting: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    booted_mib: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    renaming: str | msgspec.UnsetType = msgspec.UNSET
    boot_swaps: dict[str, BootSwap] | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_part(self) -> bool:
        """A part stays on record without VMs."""
        return bool(self.span and self.span.revision)

    @property
    def sites_in_file(self) -> dict[str, tuple[str, ...]] | msgspec.UnsetType:
        """Naming the sites of a temporary span would make it permanent."""
        return msgspec.UNSET if self.span and self.span.temporary else self.sites

    @property
    def published(self) -> tuple[Publish, ...]:
        return (*self.publish, *self.publish_udp)

    @property
    def ending(self) -> tuple[str, ...]:
        return (*self.stopping, *self.deleting, *self.leaving)

    @property
    def on(self) -> tuple[VmSpec, ...]:
        """The VMs that are neither off nor about to stop."""
        others = {*self.off, *self.ending}
        return tuple(vm for vm in self.vms if vm.id not in others)


class VeCheckpoint(msgspec.Struct, frozen=True):
    """All VMs of a VE at one instant. Later checkpoints have higher numbers.

    `disks` maps each VM, and the image name of each data disk, to an image version (`NAME@N`). `time_s` is
    Unix time, for display. A `void` checkpoint only reserves its number. The memory of suspended VMs is
    always stored; with `memory`, so is the memory of running VMs. `volumes` has the volume id for each entry
    of `disks`. An entry without an id refers to the volume that has the name now.
    `booted` has the running specs of the VMs that had pending changes.
    `superseded`: a user or a program has since requested a backup of the VE.
    `group`: the same in all parts of one checkpoint of a spanning VE.
    `boot_only`: it has only some boot disks. A restore leaves all other disks as they are.
    """

    number: int
    ve: VirtualEnvironment
    time_s: float = 0.0
    note: str = ""
    disks: dict[str, str] = {}
    void: bool = False
    memory: bool = False
    volumes: dict[str, str] = {}
    booted: tuple[VmSpec, ...] | msgspec.UnsetType = msgspec.UNSET
    superseded: bool | msgspec.UnsetType = msgspec.UNSET
    group: str | msgspec.UnsetType = msgspec.UNSET
    boot_only: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def as_they_ran(self) -> dict[str, VmSpec]:
        return {vm.id: vm for vm in (*self.ve.vms, *(self.booted or ()))}


def pools_of(vms: Iterable[VmSpec]) -> dict[str, str]:
    """The pool of each of their volumes, by the volume's name."""
    return {disk.kept if disk else vm.id: vm.pool_of(disk) for vm in vms for disk in (None, *vm.disks)}
