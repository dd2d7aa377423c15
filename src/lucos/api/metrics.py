"""Types for Prometheus service discovery, and for storage capacity."""

from __future__ import annotations

import msgspec

from lucos.model.ready import ready

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


@ready
class ScrapeTarget(msgspec.Struct, frozen=True):
    """A host, as Prometheus's discovery by HTTP wants it.

    `targets`: its `ADDRESS:PORT`.
    `labels`: its name, as `instance`.
    """

    targets: tuple[str, ...]
    labels: dict[str, str]


class DriveRow(msgspec.Struct, frozen=True):
    """The drive of a host that has `folder`.

    `guests`: it holds the disks of VMs.
    `error`: why the host's drives are unknown.
    """

    node: str
    folder: str = ""
    size_bytes: int = 0
    free_bytes: int = 0
    guests: bool = False
    error: str = ""


class StorageCapacity(msgspec.Struct, frozen=True):
    """The free space of the cluster.

    `store_free_bytes`: how much more data the image store can take; null if unlimited or unknown.
    `store_error`: why that is unknown.
    """

    drives: list[DriveRow]
    store_free_bytes: int | None = None
    store_error: str = ""
