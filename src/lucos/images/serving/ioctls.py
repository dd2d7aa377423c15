"""Keeps the import path that earlier releases had for this module."""

from lucos.disks.fuse.ioctls import *  # noqa: F403
