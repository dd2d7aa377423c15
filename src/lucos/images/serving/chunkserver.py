"""Keeps the import path that earlier releases had for this module."""

from lucos.images.stores.chunk_server import *  # noqa: F403
