"""The base class of constraint kinds. To add a kind, add a module here with a subclass of `Kind`.

The module gives the signature (syntax), the meaning (its docstring), the check (`broken` for instants,
`broken_by_plan` for times of actions), and the lowering for the solver (`prepare`, `lower`). The check works
on names and the lowering on arrays; neither uses the other. `examples` become pictures and tests.
"""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import ClassVar

import msgspec

from lucos.model import Constraint, Plan
from lucos.model.signature import Role, Signature
from lucos.placement.cluster import Cluster
from lucos.placement.moment import Moment
from lucos.placement.numeric.arrays import Arrays
from lucos.placement.primitives import AnyPrimitive, When


class Breach(msgspec.Struct, frozen=True):
    """Why a rule does not hold, and the hosts and VMs at fault."""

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

    # What the checker, the solver and the hosts may assume of a rule. The defaults suit most.
    neighbours: ClassVar[bool] = False
    """Other VMs can break the rule by sharing a host with its VMs."""
    local: ClassVar[bool] = False
    """Only changes on the hosts of its VMs can break the rule."""
    fewest: ClassVar[int] = 1
    """With fewer VMs, or sets of VMs, the rule always holds."""
    confines: ClassVar[bool] = False
    """The rule's VMs may run only on the listed hosts, if there are any."""
    excludes: ClassVar[bool] = False
    """The rule's VMs may not run on the listed hosts."""
    closes: ClassVar[bool] = False
    """No VM may run on the rule's hosts."""
    pins: ClassVar[bool] = False
    """The rule's VMs, or the VMs on its hosts, may not migrate."""
    gathers: ClassVar[bool] = False
    """The rule's VMs must share one host."""
    separates: ClassVar[bool] = False
    """No two of the rule's VMs, or of its VM sets, may share a host."""
    total: ClassVar[bool] = False
    """The rule limits a sum over its hosts."""
    room: ClassVar[bool] = False
    """The rule changes the free capacity that plans, admission and the detection of overloads count on."""
    overbooks: ClassVar[bool] = False
    """The rule is checked as part of its hosts' capacity, and never causes a conflict."""
    allocates: ClassVar[bool] = False
    """The rule's VMs are allocated at least `amount` of `resource`."""
    states: ClassVar[Role | None] = None
    """The rule asks for states of VMs or of hosts. Without such a rule, they keep their states."""
    when: ClassVar[When | None] = None
    """How the rule restricts the times of all actions on its VMs."""
    ordered: ClassVar[bool] = False
    """The rule says which action comes before which."""
    timed: ClassVar[bool] = False
    """Whether the rule holds depends on the seconds at which actions run."""
    owned: ClassVar[bool] = False
    """The rule is written without VMs. In a VE it binds only that VE's VMs, which become its `vms`."""
    private: ClassVar[bool] = False
    """The rule restricts only its own VMs: others may come and go beside them."""
    direct: ClassVar[bool] = False
    """The rule is private, and `admits` decides where one of its VMs may go, without the solver."""

    def admits(self, _rule: Constraint, _node: str, _guests: Set[str]) -> bool:
        """For a `direct` kind: whether one of the rule's VMs may move to a host that runs these guests."""
        return False

    def own(self, rule: Constraint, vms: tuple[str, ...]) -> Constraint | None:
        """The rule restricted to `vms`, the VMs of its VE; None if it would bind only other VMs."""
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
