"""Mirrors: disks of guests that start from a version in the store, and fetch its chunks on demand."""

from lucos.images.mirrors.handover import Handover, Source
from lucos.images.mirrors.mirror import Mirror, MirrorSettings

__all__ = ["Handover", "Mirror", "MirrorSettings", "Source"]
