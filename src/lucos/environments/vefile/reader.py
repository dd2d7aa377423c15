"""VE files (`.luc`): TOML text -> `model.VirtualEnvironment`, with every error at its line.

docs/reference/ve-files.md describes the fields.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import StrEnum
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.common.texts import read_text
from lucos.common.toml_editor import TomlEditor
from lucos.common.tomlfile import Document, Places
from lucos.environments.vefile.cloud_init import CloudInitTable, path_of, read_cloud_init
from lucos.environments.vefile.each_site import Template, is_template
from lucos.environments.vefile.job import JobTable, read_job
from lucos.environments.vefile.network import (
    PORT_MAX,
    NetworkTable,
    PublishTable,
    read_network,
    read_publish,
    with_lan_rules,
    with_rules,
)
from lucos.environments.vefile.nics import CardTable, Nics, checked_slots
from lucos.environments.vefile.options import ReadOptions, reading_of
from lucos.model import (
    HOST_CPU,
    Constraint,
    DataDisk,
    Hardware,
    Reliability,
    Restart,
    RestartFrom,
    VirtualEnvironment,
    Vjob,
    VmSpec,
)
from lucos.model.image_source import image_of
from lucos.model.names import NAME_MAX, VE_NAME_RULE, VeName, VmName, host_name, is_ve_name
from lucos.model.ready import ready
from lucos.model.safe_strings import LanName, Uuid
from lucos.model.tags import Tags, checked_tags
from lucos.model.ve.allow_rules import Allow
from lucos.model.ve.backup import Schedule
from lucos.model.ve.calendar import window_of
from lucos.model.ve.fleet import Fleet, Rollout
from lucos.model.ve.network import TCP, UDP, of_protocol
from lucos.model.ve.span import MEMBERS_MAX
from lucos.model.ve.update import CheckText, HealthCheck, Update
from lucos.model.vefile import VeFile
from lucos.model.vm.data_disk import DISKS_MAX, DiskGib, DiskName
from lucos.model.vm.durability import HOST, OTHER_SITE, REPLICATED, TO_SITE, Replica, VeDurability
from lucos.model.vm.fields import SMALL_MIB, VmTable
from lucos.model.vm.hardware import BIOS_ONLY_BUSES, CD_DRIVES
from lucos.model.vm.limits import Limits
from lucos.model.vm.near import USERS, checked_near
from lucos.model.vm.pools import PoolName
from lucos.model.vm.tuning import tuning_fault
from lucos.model.vm.workload import check_workload

VMS_MAX = 20_000
_WORD = r"[A-Za-z0-9][A-Za-z0-9_.+-]{0,127}"
Image = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^{_WORD}(@{_WORD})?\Z",
        description="an image: NAME, NAME@VERSION or NAME@TAG",
        examples=["mini"],
    ),
]
Cd = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^({_WORD}(@{_WORD})?)?\Z",
        description="an image that luc image import made of an ISO file",
        examples=["debian-iso"],
    ),
]
REMOTE_IMAGE = rf"{_WORD}[/:]{_WORD}"
_AnyImage = Annotated[
    str,
    msgspec.Meta(
        pattern=rf"^{_WORD}([@/:]{_WORD})?\Z",
        description="an image: NAME, NAME@VERSION or NAME@TAG, SITE/NAME, or a source such as debian:13",
        examples=["mini"],
    ),
]
After = Annotated[
    list[VeName],
    msgspec.Meta(max_length=64, description="a list of up to 64 names of VEs", examples=[["db"]]),
]
Count = Annotated[int, msgspec.Meta(ge=1, le=VMS_MAX)]
CpuModel = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^(?!host,)[A-Za-z0-9][A-Za-z0-9_.-]{0,63}(,\+[a-z0-9-]{1,32}){0,32}\Z",
        description="host, or a name as virsh cpu-models x86_64 lists them, and flags such as ,+ssbd",
    ),
]

LIKELY_GIB_MAX = 48


class DiskLife(StrEnum):
    """A `kept` disk stays until a user deletes it. A `fresh` disk is deleted when its VM ends."""

    KEPT = "kept"
    FRESH = "fresh"


class _Ve(Hardware, frozen=True, forbid_unknown_fields=True):
    name: VeName
    image: _AnyImage | None = None
    cpu_model: CpuModel | None = None
    disk: DiskLife = DiskLife.KEPT
    durability: VeDurability | None = None
    replica: Replica | None = None
    tags: Tags | None = None
    after: After = []
    sites: Annotated[list[str], msgspec.Meta(max_length=MEMBERS_MAX)] = []


class _Limits(Limits, frozen=True, forbid_unknown_fields=True):
    pass


class _Group(VmTable, frozen=True, forbid_unknown_fields=True):
    count: Count | None = None
    first: Count = 1
    image: _AnyImage | None = None
    cpu_model: CpuModel | None = None
    disk: DiskLife | None = None
    address: str = ""
    durability: VeDurability | None = None
    replica: Replica | None = None
    lan: LanName | None = None
    gateway: str = ""
    allow: list[Allow] | None = None
    cdrom: Cd | list[Cd] = []
    mac: str = ""
    uuid: Uuid = ""
    extra_addresses: list[str] = []
    vlans: list[int | str] = []
    filter: bool = True
    slot: int = 0
    card: list[CardTable] = []
    limits: _Limits = _Limits()
    site: str = ""
    check: CheckText | None = None

    def cards(self) -> list[CardTable]:
        return [CardTable(*(getattr(self, key) for key in CardTable.__struct_fields__)), *self.card]

    def names(self) -> list[str]:
        return (
            [self.name] if self.count is None else [f"{self.name}{self.first + n}" for n in range(self.count)]
        )


class _Disk(msgspec.Struct, forbid_unknown_fields=True):
    name: DiskName
    vm: VmName
    size_gib: DiskGib | None = None
    image: _AnyImage | None = None
    pool: PoolName | None = None


class _Constraints(msgspec.Struct, forbid_unknown_fields=True):
    plasma: str = ""


class _Reliability(Reliability, frozen=True, forbid_unknown_fields=True):
    restart_from: RestartFrom | None = None  # type: ignore[assignment]  # whether the file names it counts


@ready
class _File(msgspec.Struct, forbid_unknown_fields=True):
    ve: _Ve
    vm: Annotated[list[_Group], msgspec.Meta(min_length=1)]
    constraints: _Constraints = msgspec.field(default_factory=_Constraints)
    reliability: _Reliability = _Reliability()
    backup: Schedule | None = None
    update: Update = Update()
    job: JobTable = msgspec.field(default_factory=JobTable)
    fleet: Rollout = Rollout()
    network: NetworkTable | None = None
    publish: list[PublishTable] = []
    disk: list[_Disk] = []
    cloud_init: CloudInitTable | None = msgspec.field(default=None, name="cloud-init")


def load_ve(path: Path, reading: ReadOptions | None = None) -> VirtualEnvironment:
    """The VE described by a file; raises `InputError` (or `PlasmaErrors`) at the line at fault."""
    return parse_ve(read_text(path), file=str(path), reading=reading)


def pack(path: Path, reading: ReadOptions) -> tuple[str, VeFile]:
    """Bundle a VE file with the files that it references, for an agent to check. Also returns the VE name."""
    text, file = read_text(path, keep_crlf=True), str(path)
    if is_template(text, file):
        template = Template(VeFile(text, file))
        paths = {name: path_of(name, path.parent) for name in template.named_files()}
        reading.files += paths.values()
        texts = {name: reading.read(each) for name, each in paths.items()}
        return template.name, VeFile(text, file, texts, reading.for_all)
    content, places = _decode(text, file)
    read_cloud_init(content.cloud_init, 1, places, path.parent, reading)
    reading.inputs = content.job.input
    return content.ve.name, VeFile(text, file, dict(reading.texts), reading.for_all)


def check_shape(text: str) -> None:
    """Raise `InputError` unless the text has the tables, keys and types of a VE file."""
    content, places = _decode(text, "")
    _vm_names(content.vm, places)


def check_without_hosts(file: VeFile) -> list[str]:
    """Raise the errors that do not depend on a cluster. Returns the warnings."""
    from lucos.plasma.errors import PlasmaErrors

    reading = reading_of(file)
    try:
        parse_ve(file.text, file=file.name, reading=reading)
    except PlasmaErrors as error:
        if not any(it.undefined_variable for it in error.problems):  # the cluster's rules may define it
            raise
    return reading.warnings


def name_in(file: VeFile) -> str:
    return _decode(file.text, file.name)[0].ve.name


def remote_images(file: VeFile) -> dict[str, str]:
    """The `SITE/NAME` and `NAME:RELEASE` references, each with its VE. The agent fetches them first."""
    content, _ = _decode(file.text, file.name)
    images = [
        *(group.image or content.ve.image for group in content.vm),
        *(disk.image for disk in content.disk),
    ]
    return {image: content.ve.name for image in images if image and image != local_image(image)}


def local_image(image: str | None) -> str:
    return image_of(image) if image and ":" in image else (image or "").rpartition("/")[2]


def load_vjob(path: Path, name: str = "", reading: ReadOptions | None = None) -> Vjob:
    """The VE described by a file as a job for the queue, with another name if given; raises as `load_ve`.

    An array comes as one job with its `array_size`.
    """
    return parse_vjob(read_text(path), file=str(path), name=name, reading=reading)


def parse_vjobs(text: str, *, file: str, name: str, only: Sequence[int], reading: ReadOptions) -> list[Vjob]:
    """The one job of a file, or those of its array: all, or `only` some."""
    vjob = parse_vjob(text, file=file, name=name, reading=reading)
    indexes = range(1, vjob.array_size + 1)
    if beyond := [index for index in only if index not in indexes]:
        has = f"has the jobs 1 to {vjob.array_size}" if indexes else "is no array"
        raise InputError(f"--only {beyond[0]}: {vjob.name} {has}", file=file)
    if (total := len(only or indexes) * len(vjob.vms)) > VMS_MAX:
        raise InputError(f"{total:,} VMs: the jobs of an array may have {VMS_MAX:,}", file=file)
    quiet = replace(reading, notes=[], warnings=[], files=[])
    jobs = [
        replace(parse_vjob(text, file=file, name=f"{vjob.name}-{n}", reading=quiet), array=vjob.name, index=n)
        for n in sorted({*only}) or indexes
    ]
    return jobs or [vjob]


def parse_vjob(text: str, *, file: str = "", name: str = "", reading: ReadOptions | None = None) -> Vjob:
    """As `load_vjob`, from the text."""
    content, places = _decode(text, file, reading)
    if name:
        if not is_ve_name(name):
            raise InputError(f"{name!r} is not a name", hint=VE_NAME_RULE)
        content.ve = replace(content.ve, name=name)
    if content.disk:
        raise places.error("VMs of jobs have no data disks", "disk")
    if content.backup:
        raise places.error("batch jobs have no backups", "backup", hint="take this table out")
    if content.ve.tags:
        raise places.error("batch jobs have no tags", "ve", 0, "tags", hint="take this line out")
    if content.ve.sites:
        raise places.error("batch jobs cannot span sites", "ve", 0, "sites", hint="take this line out")
    if content.ve.after:
        raise places.error("batch jobs have no after", "ve", 0, "after", hint="take this line out")
    ve = _described(content, places, text, file, reading or ReadOptions())
    if ve.reliability.standby:
        raise places.error("batch jobs have no copy in another site", "ve", hint="take the site out")
    for number, group in enumerate(content.vm):
        if group.lan or group.card:
            raise places.error("VMs of batch jobs have no LAN", "vm", number, "lan")
        if group.protected:
            why = "VMs of batch jobs cannot be protected"
            raise places.error(why, "vm", number, "protected", hint="take this line out")
        if group.near:
            raise places.error(
                "batch jobs have no rule near", "vm", number, "near", hint="take this line out"
            )
    if reading:
        reading.inputs = content.job.input
    return read_job(content.job, ve, places)


def parse_ve(text: str, *, file: str = "", reading: ReadOptions | None = None) -> VirtualEnvironment:
    """Parse the text of a VE file. `file` is the name used in errors."""
    return _described(*_decode(text, file, reading), text, file, reading or ReadOptions())


def parse_fleet(text: str, *, file: str = "", reading: ReadOptions | None = None, count: int = 0) -> Fleet:
    """As `parse_ve`, with [fleet]. A `count` replaces those in the text."""
    content, places = _decode(text, file, reading)
    if count:
        if not any(group.count for group in content.vm):
            raise places.error("no [[vm]] has a count to replace", "vm", 0, hint="write count = 1 there")
        content.vm = [replace(group, count=group.count and count) for group in content.vm]
    fleet = Fleet(_described(content, places, text, file, reading or ReadOptions()), content.fleet)
    if why := fleet.why_no_clones():
        raise places.error(why, "fleet", 0, "start", hint='write start = "boot"')
    return fleet


def _described(
    content: _File, places: Places, text: str, file: str, reading: ReadOptions
) -> VirtualEnvironment:
    backup = content.backup or Schedule()
    for key, part in (("every", Schedule(every=backup.every)), ("at", backup)):
        try:
            part.check()
        except InputError as error:
            raise places.error(error.message, "backup", 0, key, hint=error.hint) from None
    _check_update(content, places)
    vms = _vm_names(content.vm, places)
    content.vm = [replace(group, near=_near(content, n, places)) for n, group in enumerate(content.vm)]
    ids = {f"{content.ve.name}.{vm}": number for vm, number in vms.items()}
    constraints = (
        _rules(content, list(vms), file, places, reading.names) if content.constraints.plasma else []
    )
    binding: dict[str, tuple[Constraint, ...]] = {}
    if constraints:
        from lucos.environments.own_rules import by_vm, own_rules

        if not reading.for_all:
            constraints = own_rules(constraints, ids, reading.notes)
        binding = by_vm(constraints, ids)
    cloud_init = read_cloud_init(content.cloud_init, len(vms), places, Path(file).parent, reading)
    table = content.network or (NetworkTable() if content.publish else None)
    nics = Nics([group.cards() for group in content.vm], ids, places, network=table is not None)
    disks = _data_disks(content, ids, places)
    machines = [_machine(content, number, places) for number in range(len(content.vm))]
    reading.warnings += [
        f'{group.name} has {mib} MiB of memory, too little for Linux; for GiB, write memory = "{mib} GiB"'
        for group in content.vm
        if (mib := group.memory_mib) and mib <= LIKELY_GIB_MAX
    ]
    reading.warnings += [
        f"network_boot of {group.name} has no effect: only a LAN can have a boot server; give it a lan"
        for group, (hardware, _) in zip(content.vm, machines, strict=True)
        if hardware.boots_from_network and not any(nic.lan for nic in group.cards())
    ]
    reading.warnings += [
        f"overflow of {group.name} has no effect: {why}"
        for group in content.vm
        if group.overflow and (why := _overflow_obstacle(content, group))
    ]
    durabilities = [_durability(content, number, places) for number in range(len(content.vm))]
    specs = []
    waits = content.reliability.restart is not Restart.NEVER and content.reliability.restart_from is None
    for full, number in ids.items():
        group, (hardware, cdroms) = content.vm[number], machines[number]
        durability, other_site = durabilities[number]
        specs.append(
            VmSpec(
                id=full,
                ve=content.ve.name,
                image=local_image(group.image or content.ve.image),
                constraints=binding.get(full, ()),
                leased=content.reliability.restart is not Restart.NEVER,
                heartbeat_s=content.reliability.heartbeat_s,
                cloud_init=cloud_init,
                cpu_model=group.cpu_model or content.ve.cpu_model or "",
                fresh=(group.disk or content.ve.disk) is DiskLife.FRESH,
                lan=nics.lan.get(full),
                disks=tuple(disks.get(full, ())),
                durability=durability or HOST,
                waits_for_host=waits and not durability,
                other_site=other_site,
                hardware=hardware,
                cdroms=cdroms,
                cards=tuple(nics.further.get(full, ())),
                nic_slots=checked_slots(group.cards(), hardware.machine, number, places) or msgspec.UNSET,
                limits=Limits(*msgspec.structs.astuple(group.limits)),
                uuid=group.uuid.lower(),
                unset=() if group.memory_mib else ("memory_mib",),
                **group.spec_fields(),
            )
        )
    addresses = {
        index: group.address for index, group in enumerate(content.vm) if group.address and not group.lan
    }
    allow = {index: group.allow for index, group in enumerate(content.vm) if group.allow is not None}
    reliability = Reliability(
        **{k: v for k, v in msgspec.structs.asdict(content.reliability).items() if v is not None}
    )
    if TO_SITE in (standby := content.ve.durability or ""):
        if reliability.standby:
            why = "durability and standby both name a site"
            raise places.error(why, "reliability", 0, "standby", hint="leave one of the two out")
        reliability = replace(reliability, standby=standby)
    network = with_rules(read_network(table, ids, addresses, places), table, ids, allow, places)
    ruled = tuple(with_lan_rules(vm, network, ids[vm.id], allow, places) for vm in specs)
    ports = read_publish(content.publish, ids, [group.name for group in content.vm], network, places)
    return VirtualEnvironment(
        content.ve.name,
        ruled,
        tuple(constraints),
        source=text,
        reliability=reliability,
        network=network and replace(network, macs=nics.macs),
        publish=of_protocol(ports, TCP),
        publish_udp=of_protocol(ports, UDP),
        tags=content.ve.tags and checked_tags(content.ve.tags),
        after=tuple(content.ve.after) or msgspec.UNSET,
        sites=_sites(content, places) or msgspec.UNSET,
    )


def _check_update(content: _File, places: Places) -> None:
    try:
        window_of(content.update.window)
    except InputError as error:
        raise places.error(error.message, "update", 0, "window", hint=error.hint) from None
    for number, group in enumerate(content.vm):
        port = HealthCheck.parse(group.check).port if group.check else 0
        if port > PORT_MAX:
            raise places.error(f"{port} is not a port", "vm", number, "check")
        if port and not (content.network or content.publish):
            why = f"hosts reach the ports of {group.name} only through a VE network"
            hint = 'add [network], or check inside the guest with "exec:COMMAND"'
            raise places.error(why, "vm", number, "check", hint=hint)


def _sites(content: _File, places: Places) -> dict[str, tuple[str, ...]]:
    """Each site with the VMs that first start there. The default is the first site."""
    sites: dict[str, tuple[str, ...]] = {site.lower(): () for site in content.ve.sites}
    for number, group in enumerate(content.vm):
        if (site := group.site.lower() or next(iter(sites), "")) in sites:
            sites[site] += tuple(f"{content.ve.name}.{vm}" for vm in group.names())
        elif site:
            why = f"{group.site!r} is not among the sites of {content.ve.name}"
            hint = 'list autonomous sites in [ve]: sites = ["paris", "lyon"]; for other sites, use near'
            raise places.error(why, "vm", number, "site", hint=hint)
    return sites


def _overflow_obstacle(content: _File, group: _Group) -> str:
    if len(content.ve.sites) < 2:
        return 'list the sites that it may use in [ve], as in sites = ["paris", "lyon"]'
    if any(nic.lan for nic in group.cards()):
        return "its LAN exists only in its own site"
    return "its rule near chooses its site" if group.near else ""


def _near(content: _File, number: int, places: Places) -> str | None:
    if (text := content.vm[number].near) is None:
        return None
    try:
        near = checked_near(text)
    except InputError as error:
        raise places.error(error.message, "vm", number, "near", hint=error.hint) from None
    if near == USERS and not content.publish:
        why = f"{content.ve.name} has no users to be near, as it publishes no port"
        raise places.error(why, "vm", number, "near", hint="add a [[publish]], or name a site or an address")
    return near


def _durability(content: _File, number: int, places: Places) -> tuple[str, bool]:
    """The durability that the file names for one [[vm]], if any, and whether its replica is on another site.

    What a [[vm]] says overrides both keys of [ve].
    """
    group = content.vm[number]
    tables: tuple[tuple[_Ve | _Group, str, int], ...] = (content.ve, "ve", 0), (group, "vm", number)
    durability, replica = "", ""
    for table, name, index in tables:
        if table.replica and table.durability not in (None, REPLICATED):
            why = f'replica = "{table.replica}" needs durability = "replicated", not "{table.durability}"'
            raise places.error(why, name, index, "replica", hint="leave one of the two out")
        durability = REPLICATED if table.replica else table.durability or durability
        replica = table.replica or replica
    fresh = (group.disk or content.ve.disk) is DiskLife.FRESH
    if group.replica and fresh and not any(disk.vm in group.names() for disk in content.disk):
        why = f"{group.name} has a fresh disk, which has no replica"
        raise places.error(why, "vm", number, "replica", hint='leave replica out, or write disk = "kept"')
    if TO_SITE in (group.durability or ""):
        why = "another site gets all disks of a VE, not those of one VM"
        raise places.error(why, "vm", number, "durability", hint="move this line to [ve]")
    return durability.partition(TO_SITE)[0], durability == REPLICATED and replica == OTHER_SITE


def _tuned(hardware: Hardware, group: VmTable, number: int, places: Places) -> Hardware:
    """Check the tuning. Guests expect that no socket spans NUMA nodes, so each node gets one."""
    grows = bool(group.cpu_max or group.memory_max_mib)
    if fault := tuning_fault(hardware, group.cpu, group.memory_mib or SMALL_MIB, grows=grows):
        key, need = fault
        place = ("vm", number) if getattr(group, key) else ("ve", 0)
        raise places.error(f"{key} of {group.name} {need}", *place, key)
    sockets = hardware.sockets or hardware.numa_nodes
    return replace(hardware, sockets=sockets, dedicated_cores=hardware.dedicated_cores or None)


def _machine(content: _File, number: int, places: Places) -> tuple[Hardware, tuple[str, ...]]:
    """The hardware of one [[vm]], and what its CD drives hold."""
    group = content.vm[number]
    hardware = msgspec.convert(content.ve.chosen() | group.chosen(), Hardware)
    if (hardware.firmware, hardware.machine) == ("secure-boot", "pc"):
        place = ("vm", number) if group.machine else ("ve", 0)
        raise places.error("secure boot needs the machine q35", *place, "machine", hint="leave machine out")
    if hardware.disk_bus in BIOS_ONLY_BUSES and hardware.firmware not in (None, "bios"):
        place = ("vm", number) if group.disk_bus else ("ve", 0)
        why = f"UEFI cannot boot from {hardware.disk_bus}"
        raise places.error(why, *place, "disk_bus", hint='write disk_bus = "sata"')
    hardware = _tuned(hardware, group, number, places)
    cpus, parts = group.cpu_max or group.cpu, {"sockets": hardware.sockets, "threads": hardware.threads}
    if cpus % ((hardware.sockets or 1) * (hardware.threads or 1)):
        named = {key: amount for key, amount in parts.items() if amount}
        text = " and ".join(f"{key} = {amount}" for key, amount in named.items())
        field = "cpu_max" if group.cpu_max else "cpu"
        raise places.error(
            f"{field} {cpus} of {group.name} cannot be divided by {text}",
            *("vm", number, next((key for key in named if getattr(group, key)), field)),
            hint=f"{field} counts all threads of all cores of all sockets",
        )
    cds = [group.cdrom] if isinstance(group.cdrom, str) else group.cdrom
    if len(cds) > CD_DRIVES:
        raise places.error(f"{len(cds)} CDs are too many: a VM has {CD_DRIVES} drives", "vm", number, "cdrom")
    if not (group.image or content.ve.image):
        if not cds and not hardware.boots_from_network:
            hint = f'write image = "NAME", or give {group.name} a cdrom and disk_gib'
            raise places.error("[ve] lacks image", "ve", hint=hint)
        if not group.disk_gib:
            hint = "disk_gib = 20 gives it an empty one"
            what, key = ("has a CD but", "cdrom") if cds else ("boots from the network but has", "name")
            raise places.error(f"{group.name} {what} no disk", "vm", number, key, hint=hint)
    return hardware, (*cds, *[""] * (CD_DRIVES - len(cds))) if cds else ()


def _data_disks(content: _File, ids: Collection[str], places: Places) -> dict[str, list[DataDisk]]:
    """The data disks of each VM."""
    found: dict[str, list[DataDisk]] = {}
    names: set[str] = set()
    for index, table in enumerate(content.disk):
        vm = f"{content.ve.name}.{table.vm}"
        if vm not in ids:
            several = any(group.name == table.vm for group in content.vm)
            hint = f"a disk has one VM, such as {table.vm}1" if several else f"there are: {_few(ids)}"
            raise places.error(f"no VM is called {table.vm!r}", "disk", index, "vm", hint=hint)
        if table.name in names:
            raise places.error(f"two disks are named {table.name}", "disk", index, "name")
        names.add(table.name)
        mine = found.setdefault(vm, [])
        pool = table.pool or msgspec.UNSET
        mine.append(DataDisk(table.name, table.size_gib or 0, local_image(table.image), pool=pool))
        if len(mine) > DISKS_MAX:
            raise places.error(f"{table.vm} has more than {DISKS_MAX} data disks", "disk", index)
    return found


def _few(vms: Collection[str]) -> str:
    return ", ".join(vm.partition(".")[2] for vm in islice(vms, 8)) + (", ..." if len(vms) > 8 else "")


def rules_in(text: str, file: str, vms: list[str], names: dict[str, Any]) -> list[Constraint]:
    """The rules in the text of a VE file, for these VMs. `names` are the variables of the cluster rules."""
    content, places = _decode(text, file)
    order = {vm: number for number, vm in enumerate(_vm_names(content.vm, places))}
    return _rules(content, sorted(vms, key=lambda vm: order.get(vm, len(order))), file, places, names)


def _rules(
    content: _File, vms: list[str], file: str, places: Places, names: dict[str, Any]
) -> list[Constraint]:
    """The constraints of the VE; raises `InputError` when they contradict each other."""
    # Imported here, so that a VE without rules does not load the solver's modules.
    from lucos.placement.cluster import Cluster, Node, Vm
    from lucos.placement.constraints import SIGNATURES
    from lucos.placement.preparation.validation import contradictions
    from lucos.plasma import compile_script

    def wrong(rules: Sequence[Constraint]) -> list[str]:
        # The real hosts are unknown here. Use the named hosts, plus one placeholder for each VM.
        named = {node for rule in rules for nodes in (rule.nodes, *rule.groups) for node in nodes}
        hosts = [Node(name, {}) for name in (*sorted(named), *(f"another host {n}" for n in range(len(vms))))]
        running = [Vm(f"{content.ve.name}.{vm}", {}) for vm in vms]
        return contradictions(rules, Cluster.of(hosts, running))

    line, column = places.text_start("constraints", "plasma")
    rules = compile_script(
        content.constraints.plasma,
        vms=vms,
        ve=content.ve.name,
        signatures=SIGNATURES,
        contradictions=wrong,
        file=file,
        first_line=line,
        first_column=column,
        names=names,
    )
    return [
        replace(
            rule,
            nodes=tuple(map(str.lower, rule.nodes)),
            groups=tuple(tuple(map(str.lower, group)) for group in rule.groups),
        )
        for rule in rules
    ]


def format_ve(text: str, *, file: str = "") -> str:
    """The text of a VE file with its Plasma script formatted; raises as `parse_ve` does."""
    from lucos.plasma import Source, format_script

    content, places = _decode(text, file)
    script = content.constraints.plasma
    line, column = places.text_start("constraints", "plasma")
    formatted = format_script(Source(script, file, line, column))
    if formatted.rstrip("\n") == script.rstrip("\n"):
        return text
    editor = TomlEditor(text)
    editor.data["constraints"]["plasma"] = formatted
    return editor.text


def _decode(text: str, file: str, reading: ReadOptions | None = None) -> tuple[_File, Places]:
    document = Document(text, file)
    if is_template(text, file):
        hint = "luc run, luc plan and luc apply take such a file; in the API, applyrollout"
        raise document.error("ve.each_site", "a file with each_site describes a rollout", hint)
    if reading and reading.tables is not None:
        document.data = reading.tables
    groups = document.data.get("vm")
    for group in groups if isinstance(groups, list) else ():
        if isinstance(group, dict) and group.get("cpu") == HOST_CPU:
            # libvirt users write cpu = "host" for the CPU model. A number is a count of CPUs.
            group["cpu_model"] = group.pop("cpu")
    return document.convert(_File), document.places


def _vm_names(groups: list[_Group], places: Places) -> dict[str, int]:
    """VM name -> the number of its group, in the file's order; checks what types cannot."""
    if (total := sum(group.count or 1 for group in groups)) > VMS_MAX:
        raise places.error(f"{total:,} VMs: a VE may have {VMS_MAX:,}", "vm", len(groups) - 1)
    vms: dict[str, int] = {}
    guests: dict[str, str] = {}
    for number, group in enumerate(groups):
        try:
            check_workload(group.workload)
        except InputError as error:
            raise places.error(error.message, "vm", number, "workload", hint=error.hint) from None
        for field, maximum in (("cpu", "cpu_max"), ("memory_mib", "memory_max_mib")):
            amount = getattr(group, field) or SMALL_MIB
            if amount > (most := getattr(group, maximum) or amount):
                raise places.error(f"{field} {amount} is more than {maximum} {most}", "vm", number, field)
        if group.first > 1 and not group.count:
            raise places.error("first needs a count", "vm", number, "first", hint="add count = 1")
        if group.uuid and (group.count or 1) > 1:
            raise places.error(f"{group.count} VMs cannot share a UUID", "vm", number, "uuid")
        for name in group.names():
            guest = host_name(name)
            if (other := guests.get(guest)) or len(name) > NAME_MAX:
                words = f"{name} has more than {NAME_MAX} characters"
                if other:
                    words = f"{other} and {name} are one name for a guest: {guest}"
                words = f"two VMs are named {name}" if other == name else words
                hint = "give the group another name, or one group a larger count"
                raise places.error(words, "vm", number, "name", hint=hint)
            guests[guest], vms[name] = name, number
    return vms
