"""What a kind of constraint is. To add one, add a module here with a subclass of `Kind`.

The module says: its signature (how it is written), its meaning (the docstring), the checker (`broken`, for
instants, or `broken_by_plan`, for when actions run), and its lowering (`prepare`, `lower`): the form in
which repair, exact solver and planner understand it. The checker works on names and instants, the lowering
on arrays; neither uses the other. `examples` make the pictures of its page and its first tests.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import ClassVar

import msgspec

from lucos.model import Constraint, Plan
from lucos.model.signature import Role, Signature
from lucos.placement.arrays import Arrays
from lucos.placement.cluster import Cluster
from lucos.placement.moment import Moment
from lucos.placement.primitives import AnyPrimitive


class Breach(msgspec.Struct, frozen=True):
    """Why a rule does not hold, and the nodes and VMs at fault."""

    text: str
    nodes: tuple[str, ...] = ()
    vms: tuple[str, ...] = ()


class Example(msgspec.Struct, frozen=True):
    """A small cluster in which the rule holds or does not; with a plan for rules about when things happen."""

    caption: str
    rule: Constraint
    cluster: Cluster
    holds: bool
    plan: Plan | None = None


class Kind:
    """One kind of constraint; stateless."""

    signature: ClassVar[Signature]
    examples: ClassVar[tuple[Example, ...]] = ()

    # What others ask of a kind; the defaults suit most.
    neighbours: ClassVar[bool] = False
    """VMs that the rule does not name can break it, by being on a node of those it names."""
    local: ClassVar[bool] = False
    """Only who shares a node with its VMs can break it: nothing that happens elsewhere."""
    fewest: ClassVar[int] = 1
    """With fewer VMs, or sets of them, it says nothing."""
    confines: ClassVar[bool] = False
    """Its VMs may be nowhere but on the nodes it names."""
    total: ClassVar[bool] = False
    """It limits a sum over its nodes."""
    room: ClassVar[bool] = False
    """It says how much room there is, which plans, admission and the detection of overloads account for."""
    states: ClassVar[Role | None] = None
    """It asks for states, of VMs or of nodes. Without one, they keep their own."""
    ordered: ClassVar[bool] = False
    """It says which action comes before which."""
    timed: ClassVar[bool] = False
    """Whether it holds depends on the seconds at which actions run."""
    owned: ClassVar[bool] = False
    """Though it names no VMs, that of a VE binds the VMs of this VE alone: they are its `vms`."""
    private: ClassVar[bool] = False
    """It only says where its own VMs may be: other VMs may come and go beside them."""
    direct: ClassVar[bool] = False
    """It is private, and `admits` decides where one of its VMs may go: such a move needs no solver."""

    def admits(self, _rule: Constraint, _node: str, _guests: Set[str]) -> bool:
        """For a `direct` kind: whether one of the rule's VMs may move to a node that runs these guests."""
        return False

    def own(self, rule: Constraint, vms: tuple[str, ...]) -> Constraint | None:
        """The rule as it binds the VMs of its VE, which are `vms`; None when it would only bind others."""
        return msgspec.structs.replace(rule, vms=vms) if self.owned else rule

    def mistakes(self, _rule: Constraint, _cluster: Cluster) -> Iterable[str]:
        """What is wrong with a rule beyond its signature (groups that overlap, a ratio below 1, ...)."""
        return ()

    def broken(self, _rule: Constraint, _moment: Moment) -> Breach | None:
        """Why the rule does not hold at an instant; None when it does."""
        return None

    def broken_by_plan(self, _rule: Constraint, _plan: Plan, _cluster: Cluster) -> Breach | None:
        """Why the times of a plan break the rule; None when they do not."""
        return None

    def prepare(self, _rule: Constraint, _number: int, _arrays: Arrays) -> None:
        """Write into the arrays what the rule fixes: states, allocations, capacities."""

    def lower(self, _rule: Constraint, _number: int, _arrays: Arrays) -> Iterable[AnyPrimitive]:
        """The rule (index `number` of the problem) in primitive forms."""
        return ()
