"""The released path of `lucos.placement.searching.exact`."""

from lucos.placement.searching.exact import *  # noqa: F403
