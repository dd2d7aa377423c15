"""`luc doctor` finds faults of a host or between hosts, and names the command that repairs each.

A check is a small function that reads one thing and returns findings; its `judge_` function decides without
I/O.
"""

from lucos.monitoring.doctor.host import examine_host

__all__ = ["examine_host"]
