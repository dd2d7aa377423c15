"""Typed edits of a VE file, and the settings that they change."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import UNSET, UnsetType

from lucos.model.actions import Outcome
from lucos.model.lifecycle import Restart
from lucos.model.safe_strings import LanOrNothing
from lucos.model.ve.allow_rules import Allow
from lucos.model.ve.backup import Schedule
from lucos.model.ve.network import TCP, LanLink, Protocol, Publish, TcpPort
from lucos.model.ve.proposal import Proposal
from lucos.model.vm.counted import DeviceTable
from lucos.model.vm.data_disk import DataDisk, DiskGib, DiskName
from lucos.model.vm.fields import WITH_OPTION, Cpu, MemoryMib, Notes, with_settings
from lucos.model.vm.pools import DEFAULT_POOL, PoolName


class _Edit(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class DiskEdit(_Edit, frozen=True):
    """Attaches, creates or grows a data disk. `remove` detaches the disk, and keeps its data."""

    name: DiskName
    size_gib: DiskGib | UnsetType = UNSET
    remove: bool = False
    pool: PoolName | UnsetType = UNSET


class NicEdit(_Edit, frozen=True):
    """Changes the NIC with this `number`, counted from 1 before the edit. Number 0 adds a NIC.

    The other fields are the NIC's keys in a VE file. An empty value removes the key.
    """

    number: Annotated[int, msgspec.Meta(ge=0)] = 0
    remove: bool = False
    lan: LanOrNothing | UnsetType = UNSET
    address: str | UnsetType = UNSET
    gateway: str | UnsetType = UNSET
    mac: str | UnsetType = UNSET
    extra_addresses: tuple[str, ...] | UnsetType = UNSET
    vlans: tuple[int | str, ...] | UnsetType = UNSET
    filter: bool | UnsetType = UNSET


class PortEdit(_Edit, frozen=True):
    """Publishes, changes or removes the port that `port`, `protocol` and `address` identify.

    `at`: the port in the guest.
    """

    port: TcpPort
    protocol: Protocol = TCP
    address: str = ""
    at: TcpPort | UnsetType = UNSET
    ipv6: bool | UnsetType = UNSET
    remove: bool = False


@with_settings(
    WITH_OPTION, lambda row: (bool | UnsetType if row.kind is bool else row.kind | UnsetType | None, UNSET)
)
class Edits(_Edit, frozen=True):
    """Omitted settings stay as they are. `restart` and `backup` apply to the whole VE.

    `allow`: replaces the firewall rules; null removes the VM's own rules.
    `backup`: replaces the schedule; null removes it.
    `devices`: sets the counts of these classes; 0 removes a class.
    `image`: another image replaces the boot disk, which goes to the trash.
    `reimage`: replace the boot disk even if the image is unchanged, from its newest version.
    `huge_pages`: null turns them off.
    `numa_nodes`: null turns NUMA placement off.
    """

    cpu: Cpu | UnsetType = UNSET
    memory_mib: MemoryMib | UnsetType = UNSET
    disk_gib: DiskGib | UnsetType = UNSET
    disks: Annotated[tuple[DiskEdit, ...], msgspec.Meta(max_length=64)] = ()
    nics: Annotated[tuple[NicEdit, ...], msgspec.Meta(max_length=64)] = ()
    ports: Annotated[tuple[PortEdit, ...], msgspec.Meta(max_length=64)] = ()
    allow: tuple[Allow, ...] | UnsetType | None = UNSET
    allow_add: tuple[Allow, ...] = ()
    allow_remove: tuple[Allow, ...] = ()
    restart: Restart | UnsetType = UNSET
    backup: Schedule | UnsetType | None = UNSET
    notes: Notes | UnsetType = UNSET
    protected: bool | UnsetType = UNSET
    pool: PoolName | UnsetType = UNSET
    devices: DeviceTable | UnsetType = UNSET
    image: Annotated[str, msgspec.Meta(min_length=1)] | UnsetType = UNSET
    reimage: bool = False


@with_settings(WITH_OPTION, lambda row: (row.bare_kind | UnsetType, UNSET))
class VmSettings(msgspec.Struct, frozen=True):
    """`disk_gib`: 0 for the size of the image. `nics`: the NICs on LANs. `allow`: null without a firewall."""

    vm: str
    cpu: int
    memory_mib: int
    disk_gib: int
    disks: tuple[DataDisk, ...]
    nics: tuple[LanLink, ...]
    ports: tuple[Publish, ...]
    allow: tuple[Allow, ...] | None
    notes: str
    protected: bool
    pool: str = DEFAULT_POOL
    devices: dict[str, int] | UnsetType = UNSET
    image: str = ""


class VeSettings(msgspec.Struct, frozen=True):
    """The wanted settings, including pending changes. Only a VE that `has_network` can publish ports."""

    ve: str
    revision: str
    vms: tuple[VmSettings, ...]
    restart: Restart
    backup: Schedule | None
    has_network: bool


class Edited(msgspec.Struct, frozen=True):
    """`revision`: the revision before the edit."""

    proposal: Proposal
    revision: str
    outcomes: tuple[Outcome, ...] = ()
