"""Divides the records of a cell between the two sides of a split. Sans-IO."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cached_property, partial
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.actors.ports import Record
from lucos.control.federation.directory import DIRECTORY, ENTRIES, Directory, Entry, record_name
from lucos.control.roster import NAMES, REMOVED, Removal
from lucos.disks.store.storage_hosts import StorageHost
from lucos.environments.accounts import ACCOUNTS, Account, stem_of
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.publishing.ports import NUMBERS, PUBLISHED, Published
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.undo_log import PARKED, UNDO
from lucos.environments.records.ves import VES
from lucos.images.blobs.catalogue import unpack_name
from lucos.images.blobs.maintenance.garbage_collection import BLOB_KINDS
from lucos.images.stores.registry import IMAGE_RECORDS
from lucos.model import VirtualEnvironment
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import seal_image
from lucos.networks import allotments
from lucos.networks.messages import Entrance
from lucos.networks.settings import NETWORK_SETTINGS
from lucos.registry.table import OnSplit, Owner, Table, Tables
from lucos.sites.split.record import Split
from lucos.sites.split.records import Records, image_records, values_in
from lucos.volumes.lineage import Lineage
from lucos.volumes.records import DISKS, VOLUMES

T = TypeVar("T")


def table_of(tables: Tables, key: str) -> Table[Any] | None:
    if IMAGE_RECORDS.owns(key):  # most records
        return IMAGE_RECORDS
    return next((table for table in tables if table.owns(key)), None)


def name_of(tables: Tables, key: str) -> str:
    """The VE, data disk or floating IP to which a record belongs; "" for any other record."""
    table = table_of(tables, key)
    if table is None or table.owner in (Owner.SITE, Owner.HOST):
        return ""
    name = table.owner_name(key)
    if table.owner is Owner.DISK:
        return name + OF_DISK
    return stem_of(name) if table.owner is Owner.VE else name


def all_specs(records: Records) -> list[VirtualEnvironment]:
    """The VEs, and their earlier forms that a restore can bring back."""
    tables: tuple[Table[Any], ...] = (CHECKPOINTS, PARKED, UNDO)
    earlier = (each.ve for table in tables for each in values_in(records, table).values())
    return [*values_in(records, VES).values(), *earlier]


class Side:
    """The records of the site (`moves`), or of the hosts that stay."""

    def __init__(self, tables: Tables, records: Records, split: Split, *, moves: bool) -> None:
        self._tables, self.records, self.split, self.moves = tables, records, split, moves
        self.other_hosts = split.staying if moves else split.moving

    def has_name(self, name: str) -> bool:
        return (name in self.split.names) == self.moves

    def value_of(self, record: Record) -> bytes | None:
        """A record's value on this side, or None if the side does not get the record."""
        if (table := table_of(self._tables, record.key)) is None:
            return None if self.moves else record.value
        match table.on_split:
            case OnSplit.DIVIDE:
                return DIVIDERS[table](self, record)
            case OnSplit.COPY:
                return record.value
            case OnSplit.STAY if self.moves:
                return None
            case _:
                return record.value if self.has_owner(table, record.key) else None

    def has_owner(self, table: Table[Any], key: str) -> bool:
        if table.owner is Owner.SITE:
            return not self.moves
        if table.owner is Owner.HOST:
            return table.owner_name(key) not in self.other_hosts
        return self.has_name(name_of([table], key))

    def values(self) -> dict[str, bytes]:
        values = {key: self.value_of(record) for key, record in self.records.items()}
        return {key: value for key, value in values.items() if value is not None}

    @cached_property
    def used_images(self) -> set[str]:
        vms = [vm for ve in all_specs(self.records) if self.has_name(ve.name) for vm in ve.vms]
        used = {name for vm in vms for name in (vm.image, *vm.cdroms, *(disk.image for disk in vm.disks))}
        disks = values_in(self.records, DISKS)
        used |= {each.disk.image for name, each in disks.items() if self.has_name(name + OF_DISK)}
        return {name.partition("@")[0] for name in used}

    @cached_property
    def seal_images(self) -> set[str]:
        lineages = values_in(self.records, VOLUMES).values()
        kept = (it for it in lineages if self.has_name(stem_of(it.name)) or it.name in self.used_images)
        return {seal_image(seal) for lineage in kept for seal in lineage.seals}

    @cached_property
    def has_journal(self) -> dict[str, bool]:
        """By the name of each replica's record. A replica on the other side is behind, and is dropped."""
        return {
            key.partition("/")[2]: self.has_name(stem_of(key.partition("/")[0]))
            and value.decode().split()[0] not in self.other_hosts
            for key, value in image_records(self.records, "journals").items()
        }


def _edited(table: Table[T], edit: Callable[[Side, T], T | None], side: Side, record: Record) -> bytes | None:
    after = edit(side, before := table.value(record))
    return record.value if after == before else None if after is None else msgspec.json.encode(after)


def _member(side: Side, record: Record) -> bytes | None:
    """The old cell removes the site's hosts. In the site, a host reports `progress` once it has switched."""
    if not side.moves:
        return record.value
    if not side.has_owner(NAMES, record.key):
        return None
    return msgspec.json.encode(replace(NAMES.value(record), progress=None))


def _lineage(side: Side, lineage: Lineage) -> Lineage | None:
    """The plan allows only cached and deleted disks on the other side."""
    if not side.has_name(stem_of(lineage.name)):
        return None
    for host in side.other_hosts:
        lineage = lineage.without_host(host)
    return lineage


def _published(side: Side, known: Published) -> Published:
    def own(entrances: Mapping[T, Entrance]) -> dict[T, Entrance]:
        return {place: entrance for place, entrance in entrances.items() if side.has_name(entrance.ve)}

    vms = {ve: rows for ve, rows in known.vms.items() if side.has_name(ve)}
    return replace(known, ports=own(known.ports), at=own(known.at), vms=vms, udp=own(known.udp))


def _account(side: Side, account: Account) -> Account:
    """The old cell keeps all names, as after a deletion: its backups of the moved VEs have that owner."""
    names = {name: since_s for name, since_s in account.names.items() if side.has_name(name)}
    return replace(account, names=names) if side.moves else account


def _image_record(side: Side, record: Record) -> bytes | None:
    kind, first, *rest = IMAGE_RECORDS.name(record.key).split("/")
    match kind:
        case "names":
            of = unpack_name(first, record.value).about.get("of", "")
            kept = of == "empty" or first in side.used_images or side.has_name(stem_of(first) if of else "")
            kept = first in side.seal_images if of == "seal" else kept
        case "pins":
            kept = record.value.decode() not in side.other_hosts
        case "hosts" if side.moves and first in side.split.moving:
            store = msgspec.json.decode(record.value, type=StorageHost)
            return msgspec.json.encode(replace(store, leaves=False))
        case "hosts" | "holders" | "witnesses":
            kept = (first in side.split.moving) == side.moves
        case "lives":
            kept = side.has_name(stem_of(first))
        case "journals":
            kept = side.has_journal[rest[0]]
        case "verdicts":
            kept = side.has_journal.get(first, True)
        case _:
            # With another `owner`, the site would import its stores' copies of all old records.
            kept = not side.moves or kind in (*BLOB_KINDS, "trash", "ended", "handovers", "owner")
    return record.value if kept else None


DIVIDERS: dict[Table[Any], Callable[[Side, Record], bytes | None]] = {
    NAMES: _member,
    IMAGE_RECORDS: _image_record,
    VOLUMES: partial(_edited, VOLUMES, _lineage),
    PUBLISHED: partial(_edited, PUBLISHED, _published),
    NUMBERS: partial(_edited, NUMBERS, lambda side, known: known.without(side.other_hosts)),
    ACCOUNTS: partial(_edited, ACCOUNTS, _account),
    NETWORK_SETTINGS: partial(
        _edited, NETWORK_SETTINGS, lambda side, known: replace(known, pool="") if side.moves else known
    ),
}


def founding_records(directory: Directory, split: Split, entry: Entry, now_s: float) -> dict[str, bytes]:
    """The records that only the new cell has. The other hosts count as having left, which rotates no key."""
    values = {
        DIRECTORY.prefix: replace(directory.with_cell(entry.cell), me=split.site),
        ENTRIES.key(record_name(split.number)): entry,
        LAST_NUMBER.prefix: allotments.numbers_of(split.number).start,
        **{REMOVED.key(host): Removal(now_s, host) for host in split.staying},
    }
    return {key: msgspec.json.encode(value) for key, value in values.items()}
