"""The released path of `lucos.resources.schedulers.dvms`."""

from lucos.resources.schedulers.dvms import *  # noqa: F403
