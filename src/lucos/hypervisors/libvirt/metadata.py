"""Reads, writes and caches the VmSpec in each domain's metadata, and maps VM ids to libvirt's names."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.hypervisors.common.guest.identity import shown
from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.statistics import state_of
from lucos.hypervisors.libvirt.xml.addresses import with_slots_in
from lucos.hypervisors.libvirt.xml.board import board_of
from lucos.hypervisors.libvirt.xml.domain import (
    METADATA_KEY,
    METADATA_URI,
    metadata_xml,
    spec_of_metadata,
)
from lucos.model import VmSpec


class Specs:
    def __init__(self, raw: Any) -> None:
        self._lv = libvirt()
        self._raw = raw
        self._known: dict[str, VmSpec | None] = {}  # by UUID; None: not ours
        self._boardless: set[str] = set()  # by UUID: those whose XML has not been read yet
        self._names: dict[str, str] = {}  # what libvirt calls the VMs that were adopted

    def of(self, domain: Any) -> VmSpec | None:
        """The spec in the domain's metadata; None when the domain is not ours (or gone)."""
        uuid = domain.UUIDString()
        try:
            spec = self._known[uuid]
        except KeyError:
            spec = None
            try:
                if not domain.isActive():
                    return None  # do not cache: it may be ours once it starts
                element = domain.metadata(self._lv.VIR_DOMAIN_METADATA_ELEMENT, METADATA_URI)
                spec = spec_of_metadata(element)
                if not spec.adopted:
                    self._boardless.add(uuid)
            except self._lv.libvirtError as error:
                if error.get_error_code() != self._lv.VIR_ERR_NO_DOMAIN_METADATA:
                    return None
            except InputError:
                pass
            if spec and domain.name() != (spec.adopted.name if spec.adopted else spec.id):
                spec = None  # a copy of one of our domains, under another name
            # Another thread may have adopted it meanwhile.
            spec = self._known.setdefault(uuid, spec)
            self._name(spec)
        if spec and uuid in self._boardless:
            spec = self._with_board(domain, spec)
        # An adopted domain outlives its VM, and libvirt reports that end a moment later.
        return None if spec and spec.adopted and domain.ID() < 0 else spec

    def _with_board(self, domain: Any, spec: VmSpec) -> VmSpec:
        """The spec with the SMBIOS UUID and the slots that the guest sees, which the metadata may lack.

        Some libvirt versions return no XML for an incoming domain. They are then read by a later call.
        """
        uuid = domain.UUIDString()
        with suppress(self._lv.libvirtError):
            state, incoming = state_of(*domain.state())
            if state and not incoming:
                xml = domain.XMLDesc()
                self._boardless.discard(uuid)
                if known := self._known.get(uuid):
                    spec = self._known[uuid] = replace(with_slots_in(xml, known), uuid=board_of(xml))
        return spec

    def by_uuid(self, uuid: str) -> VmSpec | None:
        """Like `of`, for a domain's UUID. The domain may have ended since."""
        if uuid in self._known and uuid not in self._boardless:
            return self._known[uuid]
        try:
            return self.of(self._raw.lookupByUUIDString(uuid))
        except self._lv.libvirtError:
            return self._known.get(uuid)

    def id_of(self, uuid: str, name: str) -> str:
        """Our id of the domain that libvirt calls `name`."""
        spec = self._known.get(uuid)
        return spec.id if spec else name

    def name_of(self, vm: str) -> str:
        """What libvirt calls our VM."""
        return self._names.get(vm, vm)

    def write(self, domain: Any, spec: VmSpec | None) -> None:
        """Write a spec into the running domain's metadata. None removes it, so the domain is not ours."""
        flags, element = self._lv.VIR_DOMAIN_AFFECT_LIVE, self._lv.VIR_DOMAIN_METADATA_ELEMENT
        domain.setMetadata(element, spec and metadata_xml(spec), METADATA_KEY, METADATA_URI, flags)
        self._name(spec)
        self._known[domain.UUIDString()] = spec and shown(spec)

    def hide(self, uuid: str) -> None:
        """Remove the cloud-init data that earlier releases wrote into a domain's metadata."""
        spec = self.by_uuid(uuid)
        if spec and spec != shown(spec):
            with suppress(self._lv.libvirtError):  # it has ended
                self.write(self._raw.lookupByUUIDString(uuid), spec)

    def _name(self, spec: VmSpec | None) -> None:
        if spec and spec.adopted:
            self._names[spec.id] = spec.adopted.name

    def forget(self, uuid: str) -> None:
        self._known.pop(uuid, None)
        self._boardless.discard(uuid)
