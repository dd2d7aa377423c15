"""The released path of `lucos.resources.schedulers.entropy`."""

from lucos.resources.schedulers.entropy import *  # noqa: F403
