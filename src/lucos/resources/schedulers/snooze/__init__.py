"""Snooze: the hierarchical scheduler. Each manager runs a group of hosts; a leader runs the managers."""

from lucos.resources.schedulers.snooze.settings import SnoozeSettings
from lucos.resources.schedulers.snooze.tracker import Snooze

__all__ = ["Snooze", "SnoozeSettings"]
