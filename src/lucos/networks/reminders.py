"""The timers of the networks tracker."""

from lucos.actors import Reminder


class CompareDue(Reminder, frozen=True):
    """Check with the other hosts where VMs are."""


class ArrangeDue(Reminder, frozen=True):
    """Set up the devices: at the start, or after a failure."""


class AwayTooLong(Reminder, frozen=True):
    """Forget the VMs of `node`, if it has been away ever since `since_s`."""

    node: str
    since_s: float


class SampleAgain(Reminder, frozen=True):
    """Ask the hypervisor again which VMs are here."""
