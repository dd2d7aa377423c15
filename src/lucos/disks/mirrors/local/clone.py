"""Gives a new mirror the data of a seal in the same pool, without waiting for a copy.

1. The seal's layers are hard-linked between an empty bottom and an empty top layer. Masks are not shared.
2. No mirror changes a file that another one has: see `Layers.is_shared`. A repair serves both.
3. The clone's ordinary merge copies these layers to its bottom layer, and deletes the links.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from lucos.common.errors import Refused
from lucos.common.plain import amount
from lucos.disks.mirrors.local.blocks import PAGE_BYTES
from lucos.disks.mirrors.local.chain import DISK, Chain, Entry, layer_file, write_chain
from lucos.disks.mirrors.local.copy import LocalCopy
from lucos.disks.mirrors.local.layer import Layer
from lucos.images.drive import unreserved_bytes
from lucos.images.plain_file import write_sparse

COPIED_BYTES = 16 << 20
"""A layer up to this size is copied at once, so that a series of clones does not deepen the original."""
HELD_MAX = 8
"""With more layers that wait for clones, the original might lack the depth for its checkpoints."""


def clone_layers(local: LocalCopy, stack: Sequence[Layer], folder: Path) -> None:
    """The caller keeps merges out. Raises `Refused` or `OSError`."""
    layers = local.layers
    with layers.lock:
        _check_fits(local, stack)
        layers.save(replace(layers.chain, linked=True))
    for number, source in enumerate((None, *stack, None)):
        if source and source.blocks.count() * local.block_bytes > COPIED_BYTES:
            os.link(layer_file(local.folder, DISK, source.number), layer_file(folder, DISK, number))
        is_linked = layer_file(folder, DISK, number).exists()
        with closing(Layer(folder, number, local.size_bytes, local.chunks, top=False)) as layer:
            if source and not is_linked:
                _copy(local, source, layer)
            if blocks := source and source.blocks:
                layer.record([(page * PAGE_BYTES, blocks.page_bytes(page)) for page, _ in blocks.filled()])
            os.fsync(layer.fd)
    write_chain(folder, Chain(tuple(map(Entry, range(number + 1))), number, linked=True))


def _check_fits(local: LocalCopy, stack: Sequence[Layer]) -> None:
    layers, free_bytes = local.layers, unreserved_bytes(local.folder)
    size_bytes = min(layers.union(stack).count() * local.block_bytes, local.allocated_bytes())
    if size_bytes > free_bytes:
        why = f"a copy needs {amount(size_bytes)}, and its pool has {amount(free_bytes)} free"
        raise Refused(why, hint="free some space, or migrate the original")
    dropped = (it for entry, it in zip(layers.chain.entries, stack, strict=False) if not entry.is_boundary)
    if sum(map(layers.is_shared, dropped)) >= HELD_MAX:
        raise Refused("earlier clones are still copying its data", hint="try again later")


def _copy(local: LocalCopy, source: Layer, target: Layer) -> None:
    for chunk, mask in source.blocks.present():
        start = chunk * local.chunk_bytes
        for begin, end in local.runs(chunk, mask):
            write_sparse(target.fd, start + begin, os.pread(source.fd, end - begin, start + begin))
