"""The former name of `lucos.api.answers` and `lucos.api.protocol`, for programs that still import it."""

# ruff: noqa: F403
from lucos.api.answers import *
from lucos.api.protocol import *
