"""Types for Prometheus service discovery."""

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
