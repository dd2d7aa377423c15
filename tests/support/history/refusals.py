"""The only reasons for which a healthy cluster refuses a command. The manual prints this list."""

from __future__ import annotations

import re
from enum import Enum


class Refusal(Enum):
    """Each has its sentence in the manual, and the patterns of its messages."""

    UNKNOWN = (
        "The object does not exist.",
        r"there is no ",
        r"is gone|belongs to no VE",
        r"it runs on no host$",
        r"is not in the trash|has left the trash meanwhile|is not on record \(",
        r"no [\w ]+ is called",
        r"has no (checkpoint|data disk|luc rm)",
        r"is not whole any more: .* was deleted",
    )
    TAKEN = (
        "The name, port, subnet, data disk or host is in use.",
        r"exists already",
        r"\.\w has the disk",
        r"still runs \d",
        r"the range \S+ overlaps",
        r"knows its disk \S+ as",
        r"there is an? .* already",
    )
    STATE = (
        "The object is in the wrong state, such as a stopped VM or a drained host.",
        r"a V[ME] that is \w+ cannot",
        r"has no VMs that run",
        r"no host has the disk|cannot be read on \S+ now",
        r"is not stopped|is being stopped|is in use, or is being restored",
        r"has ended already|is being removed",
        r"h\d is draining",
        r"is not on h\d",
        r"on no host that answers",
        r"nobody has the disk",
        r"is (stopped|suspended|paused|sleeping|ready|waiting \()",
    )
    CAPACITY = (
        "No eligible host has the capacity.",
        r"no host (can|has room)",
        r"no host of \w+ takes .* lacks (CPU|memory)",
        r"no node is left",
    )
    CHANGE = (
        "The setting cannot change in this way.",
        r"never shrink|only grow",
        r"its network cannot change",
        r"and the file says",
        r"the disk \S+ is in \w+, and ",
    )
    LOSS = ("The command would lose data that you did not give up.", r"has a fresh disk")
    MEMBER = ("Only a site of a spanning VE can rename it.", r"is not among the sites of")
    SITES = ("The VE would span sites with a setting that needs one site.", r"must stay in one site")
    STALE = (
        "Another command has changed the VE since the plan, or since the command to undo.",
        r"has changed since|another command has changed \w+ meanwhile",
        r"since the plan was made|has migrated meanwhile|the migration of \w+ has ended meanwhile",
        r"has not finished in all its sites|still has an earlier network",
        r"was changed (or started again )?since luc rm",
    )
    CANCELLED = (
        "A user has cancelled the operation, or has stopped the VM during it.",
        r"has ended early: .*cancel",
        r"aborted: asked to|the migration of \S+ to [a-z]+ was aborted$",
    )

    def __init__(self, sentence: str, *patterns: str) -> None:
        self.sentence, self._pattern = sentence, re.compile("|".join(patterns))

    def explains(self, error: str) -> bool:
        return bool(self._pattern.search(error))


KNOWN_FAULTS = {
    "A copy of a disk fails if another command stops or deletes its VM during its upload.": (
        r"ended on \w+ during its checkpoint|the upload was aborted|disks was removed meanwhile"
    ),
    "Commands on a data disk do not wait for its snapshot, revert or deletion.": r"is busy with luc disk",
    "Simultaneous migrations of one VE between sites are refused instead of waiting. All of them may fail.": (
        r"is migrating between sites|another migration of|is not another site of|is not shared with"
        r"|^migrate: \w+: \w+ no longer spans sites"
    ),
}
"""Failures of overlapping commands that are defects, with their messages. Histories count them."""


def known_fault(error: str) -> str:
    return next((fault for fault, pattern in KNOWN_FAULTS.items() if re.search(pattern, error)), "")
