"""Requests for Prometheus."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from lucos.api.metrics import ScrapeTarget
from lucos.api.requests.base import Request
from lucos.api.web import WEB_PORT


class Metrics(Request[str], frozen=True):
    """The last sample of the asked host, in Prometheus's text format."""


class ScrapeTargets(Request[list[ScrapeTarget]], frozen=True):
    """All hosts that joined and were not removed, also those that are down."""

    port: Annotated[int, Meta(ge=1, le=65535)] = WEB_PORT
