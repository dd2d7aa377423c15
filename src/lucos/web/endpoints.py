"""Derives the HTTP endpoints from the table of operations."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from lucos.api.requests import REQUESTS, Events, Request
from lucos.api.web import Offer
from lucos.web.pages import Listing, listing_of

_SCALARS = (inspect.StrType, inspect.IntType, inspect.FloatType, inspect.BoolType, inspect.NoneType)


class Endpoint(NamedTuple):
    """`listing`: how its result is paged, if it is."""

    offer: Offer
    kind: type[Request[Any]]
    method: str
    listing: Listing | None

    @property
    def path(self) -> str:
        return f"/v1/{self.offer.op}"

    @property
    def takes_revision(self) -> bool:
        return "revision" in self.kind.__struct_fields__

    @property
    def gives_revision(self) -> bool:
        return "revision" in getattr(self.kind.result_type(), "__struct_fields__", ())


def endpoints_of(offers: Iterable[Offer]) -> list[Endpoint]:
    """One endpoint for each operation, except streaming operations, which use `/v1/socket`."""
    found = []
    for offer in offers:
        kind = REQUESTS.get(offer.op)  # the package may be newer than the agent
        if kind and not kind.carries_bytes and kind is not Events:
            fields = msgspec.structs.fields(kind)
            gets = offer.reads and all(_fits_query(inspect.type_info(field.type)) for field in fields)
            listing = listing_of(kind.result_type()) if gets else None
            found.append(Endpoint(offer, kind, "GET" if gets else "POST", listing))
    return found


def is_repeated(kind: inspect.Type) -> bool:
    return isinstance(kind, inspect.VarTupleType | inspect.ListType)


def _fits_query(kind: inspect.Type) -> bool:
    match kind:
        case inspect.Metadata():
            return _fits_query(kind.type)
        case inspect.UnionType():
            return all(map(_fits_query, kind.types))
        case inspect.VarTupleType() | inspect.ListType():
            return _fits_query(kind.item_type)
        case _:
            return isinstance(kind, _SCALARS)
