"""Prepares types that threads decode.

msgspec builds a type's decoder at first use, and crashes the process if several threads do so at once (seen
with 0.18 to 0.22). `ready` builds the decoder where the type is defined.
"""

from __future__ import annotations

from typing import TypeVar

import msgspec

T = TypeVar("T")


def ready(kind: type[T]) -> type[T]:
    """Class decorator: build the decoders of `kind` and of the types within it."""
    msgspec.json.Decoder(kind)
    return kind
