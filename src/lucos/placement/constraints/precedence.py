"""The action on the first VM ends before the action on the second one starts: another name for before.

Continuous: over the whole plan.

Tip: BtrPlace's name; instances and plans are exchanged under it.
"""

from __future__ import annotations

from msgspec.structs import replace

from lucos.model import Constraint
from lucos.model.signature import Modes, Role, Signature
from lucos.placement.constraints.before import Before

_RULE = Constraint("precedence", ("A", "B"))


class Precedence(Before):
    signature = Signature("precedence", (Role.VM, Role.VM), Modes.CONTINUOUS, soft=False)
    examples = tuple(replace(example, rule=_RULE) for example in Before.examples)
