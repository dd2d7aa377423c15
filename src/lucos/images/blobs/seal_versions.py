"""The numbered versions that uploaded seals get in their volume's blob. Writers need `Blobs.keeping`."""

from __future__ import annotations

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.headers import Version, version_key
from lucos.images.blobs.version_formats import pack_small
from lucos.images.stores.base import Transaction

_NO_MIRROR = bytes(8)


def seal_versions(blobs: Blobs, blob: str) -> dict[str, Version]:
    """By seal, without the copies that fences and reverts have made."""
    return {it.seal: it for it in blobs.log(blob) if it.seal and it.by_mirror}


def append_seal(blobs: Blobs, latest: Version, content: Version, seal: str, writer: bytes) -> Version:
    """Publish a seal's `content` after `latest`, at the same size. Raises `Refused` on a conflict."""
    fields = replace(latest, note=content.note, seal=seal)
    if content.size_bytes < latest.size_bytes:
        content = blobs.enlarge(blobs.branch(content), latest.size_bytes)
    return _published(blobs.versions.create(fields, latest, {}, writer, draft=content))


def insert_seal(blobs: Blobs, latest: Version, content: Version, seal: str) -> Version:
    """Number a seal that is older than `latest`. The same transaction publishes `latest` again after it."""

    def publish(first: Version) -> bool:
        writer = latest.writer[:-16] + first.writer[-16:]
        again = replace(latest, number=first.number + 1, nodes=first.nodes, writer=writer)
        again = replace(again, parent=(latest.blob, latest.number), note=f"as version {latest.number}")
        new = {version_key(it.blob, it.number): pack_small(it) for it in (first, again)}
        return blobs.records.apart and blobs.records.transact(Transaction(new))

    fields = replace(content, blob=latest.blob, epoch=latest.epoch, seal=seal)
    return _published(blobs.versions.create(fields, latest, {}, _NO_MIRROR, draft=content, publish=publish))


def _published(version: Version | None) -> Version:
    if version is None:
        raise Refused("another version of the disk came first", hint="try again")
    return version
