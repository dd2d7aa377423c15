"""The released path of `lucos.resources.schedulers.snooze`."""

from lucos.resources.schedulers.snooze import *  # noqa: F403
