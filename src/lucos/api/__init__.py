"""The API for programs: `Client().call(requests.Ps())`. docs/reference/api.md describes it."""

from lucos.api import answers, requests
from lucos.api.client import Client

__all__ = ["Client", "answers", "requests"]
