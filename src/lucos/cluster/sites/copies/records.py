"""The records that permit copies between cells. Only a user's request creates a permission."""

from __future__ import annotations

import msgspec

from lucos.registry.table import Table


class Offer(msgspec.Struct, frozen=True):
    """The cell `site` may fetch one version of an image."""

    site: str
    user: str
    reference: str
    blob: str
    expires_s: float


OFFERS = Table("sites/offer/", Offer)
"""By ticket."""
PULLS = Table("sites/pull/", str)
"""By the local name of the image. The pull in progress holds the record's lease."""
