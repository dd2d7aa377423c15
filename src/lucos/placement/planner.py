"""The released path of `lucos.placement.searching.planner`."""

from lucos.placement.searching.planner import *  # noqa: F403
