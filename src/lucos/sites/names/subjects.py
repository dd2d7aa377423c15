"""What a request names. For most operations, the rule for owners in the table of operations tells."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from enum import StrEnum
from fnmatch import fnmatchcase
from functools import cache
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from lucos.access.owners.rules import Check, Rule
from lucos.access.owners.scope import Scope
from lucos.api import requests as r
from lucos.control.table import TABLE
from lucos.environments.name_lookup import ve_of
from lucos.environments.vefile.reader import name_in
from lucos.model.vm.data_disk import OF_DISK

T = TypeVar("T")
NAME_CHARS_MAX = 200


class Kind(StrEnum):
    VE = "ve"
    VM = "vm"
    """A VM or a VE."""
    DISK = "disk"
    ANY = "any"


_KINDS: dict[Check, Kind] = {
    Scope.vm: Kind.VM,
    Scope.target: Kind.VM,
    Scope.spelling: Kind.VM,
    Scope.ve: Kind.VE,
    Scope.ve_of_vm: Kind.VE,
    Scope.disk: Kind.DISK,
}
_WITHOUT_CHECK: dict[type[r.Request[Any]], tuple[str, Kind]] = {
    r.Info: ("name", Kind.ANY),
    r.Give: ("name", Kind.VE),
    r.Launch: ("name", Kind.VE),
    r.ScrubDisk: ("disk", Kind.ANY),
    r.CreateDisk: ("disk", Kind.DISK),
    r.Migrate: ("vm", Kind.VM),
    r.Release: ("vm", Kind.VM),
    r.LoadHistory: ("vm", Kind.VM),
    r.Edit: ("target", Kind.VM),
    r.GetSettings: ("target", Kind.VM),
    r.Backups: ("ve", Kind.VE),
    r.VerifyBackups: ("ve", Kind.VE),
    r.RestoreBackup: ("ve", Kind.VE),
    r.ProtectVe: ("ve", Kind.VE),
}
WITH_FILE = (r.Run, r.Plan, r.Apply)


class Subject(NamedTuple):
    name: str
    kind: Kind

    @property
    def keys(self) -> tuple[str, ...]:
        """The names under which a site may remember the subject. The first is the most exact."""
        name = self.name.lower()
        if self.kind is Kind.DISK:
            return (name + OF_DISK,)
        return (name, ve_of(name), name + OF_DISK) if self.kind is Kind.ANY else (name, ve_of(name))

    def is_in(self, ve: str) -> bool:
        return self.kind is not Kind.DISK and ve_of(self.name).lower() == ve.lower()

    def is_short_for(self, vms: Iterable[str]) -> bool:
        return self.kind in (Kind.VM, Kind.ANY) and any(
            fnmatchcase(vm.partition(".")[2].lower(), self.name.lower()) for vm in vms
        )


@cache
def naming_field(kind: type[r.Request[Any]]) -> tuple[str, Kind] | None:
    entry = TABLE[kind]
    checks = entry.owners.arguments if isinstance(entry.owners, Rule) and not entry.local else {}
    found = ((field, _KINDS[check]) for check in _KINDS for field in checks if checks[field] is check)
    return _WITHOUT_CHECK.get(kind) or next(found, None)


async def subject_of(request: r.Request[Any]) -> Subject | None:
    name, kind = "", Kind.VE
    if isinstance(request, WITH_FILE):
        name = await asyncio.to_thread(name_in, request.file) if request.file else request.subject
    elif naming := naming_field(type(request)):
        name, kind = getattr(request, naming[0]), naming[1]
    if name.endswith(OF_DISK) or (isinstance(request, r.Give) and request.kind == "disk"):
        name, kind = name.removesuffix(OF_DISK), Kind.DISK
    return Subject(name, kind) if name[:1].isalnum() and len(name) <= NAME_CHARS_MAX else None


def with_name(request: r.Request[T], name: str) -> r.Request[T]:
    naming = naming_field(type(request))
    return replace(request, **{naming[0]: name}) if naming else request


def without_site(request: r.Request[T]) -> tuple[str, r.Request[T]]:
    """Split `SITE/NAME`. An operation's id may have that form too."""
    naming = naming_field(type(request))
    is_by_id = isinstance(request, r.ShowOperation | r.WaitOperation | r.CancelOperation)
    if field := "id" if is_by_id else naming and naming[0]:
        site, _, name = getattr(request, field).partition("/")
        if site and name:
            return site, replace(request, **{field: name})
    return "", request
