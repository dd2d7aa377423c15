"""The space that checkpoints and snapshots add to a disk."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from itertools import pairwise

from lucos.cluster.disk_service import open_images
from lucos.common.errors import InputError
from lucos.control.config import AgentConfig
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.headers import Version
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, seal_image

STEPS_KEPT = 20_000
_steps_bytes: dict[tuple[bytes, bytes], int] = {}
"""Cache of diff sizes, keyed by the immutable roots of two versions. Comparing terabytes is slow."""


def versions_bytes(config: AgentConfig, images: Iterable[str]) -> dict[str, int]:
    """Bytes changed by each image's retained versions; 0 if that cannot exceed the image's size. Blocks."""
    found = {}
    with closing(open_images(config)) as library:
        for image in images:
            with suppress(InputError):  # deleted meanwhile
                found[image] = _changed_bytes(library.blobs, library.catalogue.get(image).blob)
    return found


def seals_bytes(config: AgentConfig, seals: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """By a volume's image: the bytes changed by those of its `seals` that are in the store. Blocks."""
    found = {}
    with closing(open_images(config)) as library:
        for image, ids in seals.items():
            with suppress(InputError):  # deleted meanwhile
                versions = [library.blobs.versions.first(library.catalogue.get(image).blob)]
                counted = library.blobs.versions.of_seals(versions[0].blob)  # by `versions_bytes`
                names = (seal_image(seal) for seal in ids if seal not in counted)
                sealed = map(library.catalogue.resolve, filter(library.catalogue.has, names))
                versions += [version for _, version in sealed if version.number != EMPTY_SEAL_VERSION]
                found[image] = sum(_step_bytes(library.blobs, *step) for step in pairwise(versions))
    return found


def _changed_bytes(blobs: Blobs, blob: str) -> int:
    kept = [version for version in reversed(blobs.log(blob)) if not version.interim]
    steps: dict[bytes, tuple[Version, Version]] = {}
    for before, after in pairwise(kept):
        if after.root != kept[0].root:
            steps.setdefault(after.root, (before, after))  # a revert takes no space
    return sum(_step_bytes(blobs, *step) for step in steps.values()) if len(steps) > 1 else 0


def _step_bytes(blobs: Blobs, before: Version, after: Version) -> int:
    key = before.root, after.root
    if (found := _steps_bytes.get(key)) is None:
        found = blobs.changed_bytes(blobs.snapshot(before), blobs.snapshot(after))
        if len(_steps_bytes) >= STEPS_KEPT:
            _steps_bytes.clear()
        _steps_bytes[key] = found
    return found
