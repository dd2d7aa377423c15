"""Keeps the import path that earlier releases had for `lucos.resources.schedulers.entropy`."""

from lucos.resources.schedulers.entropy import *  # noqa: F403
