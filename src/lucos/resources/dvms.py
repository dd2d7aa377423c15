"""Keeps the import path that earlier releases had for `lucos.resources.schedulers.dvms`."""

from lucos.resources.schedulers.dvms import *  # noqa: F403
