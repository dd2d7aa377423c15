"""The former name of `lucos.api.requests`, for programs that still import it."""

# ruff: noqa: F403
from lucos.api.protocol import read_request as read_request
from lucos.api.requests import *
