"""Adds the rows of other autonomous sites to a listing."""

from __future__ import annotations

from typing import TypeVar

from lucos.api.client import Client, OnEvent
from lucos.api.requests import Request
from lucos.cli.output.render import Column
from lucos.common.plain import lasted

T = TypeVar("T")

LAST_SEEN = Column(
    "LAST SEEN",
    lambda row: f"{lasted(row.age_s)} ago" if getattr(row, "age_s", 0) else "",
    lambda _: "yellow",
    keep=True,
)


def rows_of_other_sites(client: Client, request: Request[list[T]], on_warning: OnEvent) -> list[T]:
    return [] if client.site else client.call(request, on_event=on_warning)
