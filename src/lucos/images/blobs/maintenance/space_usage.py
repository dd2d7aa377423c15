"""Measures the exclusive and the shared space of images."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.catalogue import Named
from lucos.images.blobs.maintenance.reachability import Traversal
from lucos.images.blobs.tree import NOTHING, children, height
from lucos.images.stores.base import NoObject, StoreFailed

_HASH_BYTES = 32
_OTHERS = 1
"""The bit for unnamed blobs, such as the disks of running VMs."""

Users = defaultdict[bytes, int]
"""A node or chunk -> the images that have it, a bit for each."""


class Room(NamedTuple):
    """An image's uncompressed space over all versions. Deleting the image would free `own_bytes`."""

    own_bytes: int
    shared_bytes: int


def usage_of(blobs: Blobs, images: Iterable[Named]) -> dict[str, Room]:
    """The space of each image, by name. `images` must be all images. Reads each tree node once."""
    bits: dict[str, int] = {}
    names = {}
    for number, image in enumerate(images, 1):
        names[1 << number] = image.name
        for blob in (image.blob, *image.parts.values()):
            bits[blob] = bits.get(blob, 0) | 1 << number
    capacities = dict.fromkeys(names.values(), Room(0, 0))
    for chunk_bytes, levels in _roots(blobs, bits).items():
        for users, chunks in _chunks(blobs, levels).items():
            size_bytes, alone = chunks * chunk_bytes, users.bit_count() == 1
            for bit, name in names.items():
                if users & bit:
                    own, shared = capacities[name]
                    added = (size_bytes, 0) if alone else (0, size_bytes)
                    capacities[name] = Room(own + added[0], shared + added[1])
    return capacities


def _roots(blobs: Blobs, bits: dict[str, int]) -> dict[int, dict[int, Users]]:
    """Size of chunks -> level -> the trees of all versions that begin there."""
    reach = Traversal(blobs)
    reach.find_live()
    roots: dict[int, dict[int, Users]] = defaultdict(lambda: defaultdict(lambda: defaultdict(int)))
    for blob in reach.live:
        numbers = reach.found.get(blob, ())
        header = reach.headers(blob, numbers)
        for number in numbers:
            try:
                version = header(number)
            except (NoObject, StoreFailed):  # `luc image verify` is for damage
                continue
            if not version.dropped:
                roots[version.chunk_bytes][height(version.chunks)][version.root] |= bits.get(blob, _OTHERS)
    return roots


def _chunks(blobs: Blobs, levels: dict[int, Users]) -> Counter[int]:
    """The number of chunks for each set of images (a bit mask) that shares them."""
    load = blobs.versions.load
    for level in range(max(levels), -1, -1):
        below: Users = levels[level - 1] if level else defaultdict(int)
        for pointer, users in levels[level].items():
            if pointer != NOTHING:
                for child in children(load, pointer, level):
                    if any(child):
                        below[child if level else child[:_HASH_BYTES]] |= users
    return Counter(below.values())
