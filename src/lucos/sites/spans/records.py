"""The records of `luc ve drop-site --lost`."""

from __future__ import annotations

import msgspec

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


LOSSES = Table("sites/lost-part/", SignedLoss)
"""The declaring cell keeps a record until delivery. The returned cell keeps it, to refuse a replay."""
