"""Mirrors: disks of guests that start from a version in the store, and fetch its chunks on demand."""

from lucos.disks.mirrors.handover import Handover, Source
from lucos.disks.mirrors.mirror import Mirror, MirrorSettings

__all__ = ["Handover", "Mirror", "MirrorSettings", "Source"]
