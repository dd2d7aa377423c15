"""The records of `luc ve drop-site --lost`."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from lucos.api.auth.signing import Proof
from lucos.model.names import VeName
from lucos.registry.table import Table


class Loss(msgspec.Struct, frozen=True):
    """An admin has declared `site` lost to a spanning VE."""

    site: str
    ve: VeName
    span_id: str
    time_s: float

    @property
    def name(self) -> str:
        return f"{self.site}/{self.ve}"


class SignedLoss(msgspec.Struct, frozen=True):
    """`revision` is the span's last one before the loss, in the cell that has the record."""

    loss: Loss
    proof: Proof
    revision: str = ""


class LeftSpan(msgspec.Struct, frozen=True):
    """This site has left a span with all its VMs, as the VE `ve`. The `untold` members do not know that."""

    span_id: str
    ve: str
    untold: tuple[str, ...]


class LeftSpans(msgspec.Struct, frozen=True):
    latest: tuple[LeftSpan, ...] = ()

    def adding(self, left: LeftSpan) -> LeftSpans:
        return LeftSpans((left, *(it for it in self.latest if it.span_id != left.span_id))[:LEFT_SPANS_MAX])

    def renaming(self, old_ve: str, new_ve: str) -> LeftSpans:
        return LeftSpans(tuple(replace(it, ve=new_ve) if it.ve == old_ve else it for it in self.latest))

    def ve_for(self, span_id: str, site: str) -> str:
        return next((it.ve for it in self.latest if it.span_id == span_id and site in it.untold), "")


LEFT_SPANS_MAX = 500
LEFT_SPANS = Table("sites/left-spans", LeftSpans)
LOSSES = Table("sites/lost-part/", SignedLoss)
"""The declaring cell keeps a record until delivery. The returned cell keeps it, to refuse a replay."""
