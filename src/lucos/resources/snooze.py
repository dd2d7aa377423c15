"""Keeps the import path that earlier releases had for `lucos.resources.schedulers.snooze`."""

from lucos.resources.schedulers.snooze import *  # noqa: F403
