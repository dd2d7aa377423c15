"""The settings that are passed to a guest, and the part of its spec that the hypervisor stores."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from lucos.model import CloudInit, VmSpec
from lucos.model.names import NAME_MAX, host_name


def guest_name(spec: VmSpec) -> str:
    """The mini guest's host name, which may have at most NAME_MAX characters."""
    return spec.id if len(spec.id) <= NAME_MAX else host_name(spec.id.partition(".")[2])


def words_of(spec: VmSpec) -> Iterator[str]:
    """The `luc.KEY=VALUE` settings that a guest reads from its SMBIOS serial number."""
    yield f"luc.name={guest_name(spec)}"
    yield f"luc.workload={spec.workload}"
    if spec.interface:
        yield f"luc.address={','.join(spec.interface.addresses)}"
        if spec.interface.gateway:
            yield f"luc.gateway={spec.interface.gateway.partition('/')[0]}"
        rows = [f"{r.name}:{r.first or ''}:{r.count}:{r.address}" for r in spec.interface.hosts]
        yield f"luc.hosts={','.join(rows)}"
    if lan := spec.lan:
        yield f"luc.lan={lan.address},{lan.gateway}" if lan.address else "luc.lan=dhcp"


def shown(spec: VmSpec) -> VmSpec:
    """The spec without its cloud-init secrets, since libvirt shows a domain's XML to all local users."""
    if (full := spec.cloud_init) is None:
        return spec
    return msgspec.structs.replace(
        spec, cloud_init=CloudInit(copied=full.copied, nic_numbers=full.nic_numbers)
    )
