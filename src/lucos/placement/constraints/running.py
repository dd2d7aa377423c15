"""VMs run in the result: ready VMs are booted, and sleeping VMs are resumed.

Discrete: in the result. A paused VM counts as running.

Tip: choose hosts with fence, and reserve resources with preserve; running alone lets the solver choose.
"""

from __future__ import annotations

from lucos.model import Constraint
from lucos.model.lifecycle import HOLDING
from lucos.model.signature import Role
from lucos.placement.constraints.base import Example
from lucos.placement.constraints.examples import cluster
from lucos.placement.constraints.states import WantedVmState, wanted_signature
from lucos.placement.numeric.arrays import RUNNING

_RULE = Constraint("running", ("A",), continuous=False)


class Running(WantedVmState):
    signature = wanted_signature("running", Role.VMS)
    accepted = HOLDING
    wanted = RUNNING
    examples = (
        Example("A runs", _RULE, cluster({"A": "N1"}), True),
        Example("A does not run yet", _RULE, cluster({"A": None}), False),
    )
