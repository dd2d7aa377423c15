"""QEMU before version 8 corrupts guests that write while they migrate live: refused unless forced."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lucos.actors.ports import Perform
from lucos.errors import Refused
from lucos.hypervisors.libvirt.domains import Domains
from lucos.images.service.migration.tunnel import Way
from lucos.model import Migrate

MOVE = Migrate("ve.vm", "h1", "h2")
WAY = Way("/run/luc/leaving/1", "/run/libvirt/luc/1.tunnelmigrate.dest.ve.vm")


class Migrated(Exception):
    pass


def domains_of(qemu_version: int) -> Domains:
    """`Domains` that knows one VM and whose libvirt says `qemu_version` (major * 1,000,000 + ...)."""

    class Libvirt(SimpleNamespace):
        """Module, connection and domain in one."""

        def open(self, *_: object) -> Libvirt:
            return self

        lookupByUUIDString = UUIDString = open  # noqa: N815 - libvirt's names

        def migrateToURI3(self, *_: object) -> None:  # noqa: N802
            raise Migrated

        def close(self) -> None: ...

    domains = object.__new__(Domains)
    domains._qemu_version = qemu_version
    domains._settings = SimpleNamespace(uri="")
    domains._lv = Libvirt(
        VIR_MIGRATE_LIVE=1, VIR_MIGRATE_PEER2PEER=2, VIR_MIGRATE_AUTO_CONVERGE=4, VIR_MIGRATE_PARAM_URI="uri"
    )
    domains.find = lambda _: domains._lv
    return domains


def test_old_qemu_is_refused_with_the_reason() -> None:
    with pytest.raises(Refused, match=r"ve\.vm runs on QEMU 7, which can corrupt the memory") as caught:
        domains_of(7_002_000).migrate("ve.vm", WAY, 0.0, Perform(1, MOVE))
    assert "QEMU 8 or later" in caught.value.hint


def test_old_qemu_migrates_when_forced_and_new_qemu_always() -> None:
    for version, force in ((7_002_000, True), (8_000_000, False), (10_000_002, False)):
        with pytest.raises(Migrated):
            domains_of(version).migrate("ve.vm", WAY, 0.0, Perform(1, MOVE, force=force))
