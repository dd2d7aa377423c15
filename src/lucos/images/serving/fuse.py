"""Keeps the import path that earlier releases had for this module."""

from lucos.images.fuse.filesystem import *  # noqa: F403
