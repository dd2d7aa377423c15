"""The requests of the API: one class per operation. The operation's name is the class name in lower case.

Its fields are the arguments. Most operations also send events while they work.
"""

# ruff: noqa: F403
from __future__ import annotations

from typing import Any

from lucos.api.requests.alerts import *
from lucos.api.requests.backups import *
from lucos.api.requests.base import Request as Request
from lucos.api.requests.checkpoints import *
from lucos.api.requests.guests import *
from lucos.api.requests.images import *
from lucos.api.requests.jobs import *
from lucos.api.requests.metrics import *
from lucos.api.requests.nodes import *
from lucos.api.requests.operations import *
from lucos.api.requests.owners import *
from lucos.api.requests.rollouts import *
from lucos.api.requests.rules import *
from lucos.api.requests.upgrades import *
from lucos.api.requests.ves import *
from lucos.api.requests.vms import *
from lucos.api.requests.volumes import *
from lucos.api.requests.web import *

# By name, as a decorator may have extended the class.
REQUESTS: dict[str, type[Request[Any]]] = {
    kind.__name__.lower(): globals()[kind.__name__] for kind in Request.__subclasses__()
}
