"""Verification: reads back all that images refer to, at every provider, and names what is damaged."""

from __future__ import annotations

import msgspec

from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.catalogue import Catalogue
from lucos.images.blobs.chunks import ChunkRef, check_packed
from lucos.images.blobs.headers import version_key, versions_in
from lucos.images.blobs.providers import Provider
from lucos.images.blobs.reach import Reach
from lucos.images.blobs.tree import NOTHING, Tree, children, place
from lucos.images.stores.base import NoObject, StoreFailed, keys_in


class Damage(msgspec.Struct, frozen=True):
    """An object that a provider has wrong, or (`provider` empty) that is nowhere.

    `lost` means that no provider has it right; `images` are the versions concerned, as `NAME@7`.
    """

    key: str
    provider: str
    problem: str
    lost: bool
    images: tuple[str, ...] = ()


class Verified(msgspec.Struct, frozen=True):
    """How much was read, and what is wrong with it. `away` are providers that did not answer."""

    objects: int
    size_bytes: int
    damages: tuple[Damage, ...]
    away: tuple[str, ...]


def verify(blobs: Blobs) -> Verified:
    """Read every chunk and record that images refer to, each of its copies."""
    everywhere = blobs.records.everywhere
    lists = blobs.providers.each(everywhere, lambda provider: versions_in(keys_in(provider.store, "blobs/")))
    reach = Reach(blobs, skip_broken=True)
    reach.grow()
    if blobs.records.apart:
        numbers = {blob: reach.found.get(blob, []) for blob in reach.live}
    else:
        # Numbers have no gaps: what is missing below the latest was lost.
        known = [found for found in lists.values() if isinstance(found, dict)]
        latest = {blob: max(max(found.get(blob, [0])) for found in known) for blob in reach.live}
        numbers = {blob: [*range(1, last + 1)] for blob, last in latest.items()}
    published = {version_key(blob, number) for blob, found in numbers.items() for number in found}
    needed = reach.chunks | reach.records | published
    right: dict[str, set[str]] = {provider.store.name: set() for provider in everywhere}
    wrong: list[tuple[str, str, str]] = []
    sizes: list[int] = []

    def read(provider: Provider) -> None:
        def check(key: str) -> None:
            try:
                data = provider.store.get(key)
                sizes.append(len(data))
                check_object(blobs, key, data)
                right[provider.store.name].add(key)
            except NoObject:
                pass
            except ValueError as error:
                wrong.append((key, provider.store.name, str(error)))

        for prefix in ("blobs/", "chunks/"):
            blobs.spread(check, (entry.key for entry in provider.store.list(prefix) if entry.key in needed))

    results = blobs.providers.each(everywhere, read)
    away = tuple(provider.store.name for provider, result in results.items() if result is not None)
    anywhere = set().union(*right.values())
    home = blobs.records.home.name
    known_wrong = {key for key, _, _ in wrong}
    wrong += [(key, "", "it is missing") for key in needed - anywhere - known_wrong]
    if home not in away:
        lacking = (needed & anywhere) - right[home] - known_wrong
        wrong += [(key, home, "it is missing") for key in lacking if key.startswith("blobs/")]
    concerned = _concerned(blobs, numbers, {key for key, _, _ in wrong}) if wrong else {}
    damages = (
        Damage(key, provider, problem, key not in anywhere, tuple(concerned.get(key, ())))
        for key, provider, problem in sorted(wrong)
    )
    return Verified(len(sizes), sum(sizes), tuple(damages), away)


def check_object(blobs: Blobs, key: str, data: bytes) -> None:
    """Raises `ValueError` when `data` is not what belongs under `key`, a chunk's or a version's."""
    if key.startswith("chunks/"):
        check_packed(ChunkRef.of(key), data)
    else:
        blobs.versions.shelf.check(key, data)


def _concerned(blobs: Blobs, numbers: dict[str, list[int]], wrong: set[str]) -> dict[str, list[str]]:
    """For each wrong object the versions that refer to it."""
    below: dict[bytes, frozenset[str]] = {NOTHING: frozenset()}

    def search(tree: Tree, pointer: bytes, level: int) -> frozenset[str]:
        if pointer not in below:
            home = place(pointer)
            found = {version_key(home.blob, home.number)} & wrong
            try:
                inside = children(tree.load, pointer, level)
            except StoreFailed:
                inside = []
            if level:
                found.update(*(search(tree, child, level - 1) for child in inside))
            else:
                found |= {ChunkRef.unpack(entry).key for entry in inside if any(entry)} & wrong
            below[pointer] = frozenset(found)
        return below[pointer]

    concerned: dict[str, list[str]] = {}
    names: dict[str, list[str]] = {}
    for image in Catalogue(blobs).all():
        for blob in (image.blob, *image.parts.values()):
            names.setdefault(blob, []).append(image.name)
    for blob in sorted(numbers, key=lambda blob: names.get(blob, [blob])):
        for number in numbers[blob]:
            key = version_key(blob, number)
            found = {key} & wrong
            try:
                version = blobs.versions.header(blob, number)
                if version.dropped:
                    continue
                tree = blobs.versions.tree(version)
                found |= search(tree, tree.root, tree.level)
            except (NoObject, StoreFailed):
                found.add(key)
            for each in found:
                concerned.setdefault(each, []).extend(f"{name}@{number}" for name in names.get(blob, [blob]))
    return concerned
