"""The released path of `lucos.resources.schedulers.queue`."""

from lucos.resources.schedulers.queue import *  # noqa: F403
