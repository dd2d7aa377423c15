"""The former name of `lucos.api.client`, for programs that still import it."""

# ruff: noqa: F403
from lucos.api.client import *
