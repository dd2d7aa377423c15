"""How many registry requests the disk service makes in sequence, for one disk.

The simulated disk service counts these requests and waits for them. `test_registry_load.py` compares the
numbers with the real service.
"""

RECHECK_S = 300.0
"""The period of `CHECK_REPLICA`."""

CREATE = 6
"""Create a disk from an image."""
REUSE = 15
"""Attach a disk that a host still has."""
FIRST_REPLICA = 23
"""In place of `RECORD_REPLICA` for a new volume, which also needs its image."""
RECORD_REPLICA = 24
WITHDRAW_REPLICA = 4
CHECK_REPLICA = 2
PROMOTE = 29
COMMIT = 28
HAND_OVER = 15
LOOK_UP = 10
CHANGE_IMAGE = 35
"""Move an image to the trash. The other tasks on images count as much."""


def poll_pause_s(peers: int) -> float:
    """The period at which each disk service lists the storage hosts, with one request."""
    return 5.0 * (1 + peers / 10)
