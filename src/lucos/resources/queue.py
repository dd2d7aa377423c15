"""Keeps the import path that earlier releases had for `lucos.resources.schedulers.queue`."""

from lucos.resources.schedulers.queue import *  # noqa: F403
