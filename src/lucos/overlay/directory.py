"""Keeps the import path that earlier releases had for this module."""

from lucos.compat.overlay_directory import *  # noqa: F403
