"""What hosts report about lost redundancy. Data is safe if it stays readable without any one host."""

from __future__ import annotations

import msgspec

from lucos.compat.message_texts import caveat_of
from lucos.model.caveats import Caveat
from lucos.model.ready import ready
from lucos.model.vm.data_disk import OF_DISK

SAFE_COPIES = 2
PARTS = ("registry", "store", "disk")
UNCOUNTED = "its copies in the image store are not counted yet"
UNREPLICATED = "the image store keeps only one copy"


def damage_fix(volume: str) -> str:
    return (
        "check the drives (smartctl); restore the data (luc backup restore) or delete the damaged checkpoint "
        f"(luc checkpoint rm); then luc disk scrub {volume.removesuffix(OF_DISK)}, "
        "with --overwrite-replica if only the replica is wrong"
    )


def is_temporary(risk: str, caveat: Caveat | msgspec.UnsetType) -> bool:
    """Whether there is a risk that may end without a change of the configuration."""
    return bool(risk) and caveat_of(caveat, risk) is not Caveat.UNREPLICATED


@ready
class StoreCopies(msgspec.Struct, frozen=True, omit_defaults=True):
    """The redundancy of the image store. `hosts` is the number of hosts that it spans.

    `problem` is empty if all versions of all images are safe. `risks` says by image why its latest version is
    not safe, and `others` says the same for all images that `risks` does not name.
    `only_on` lists by host the images with blocks that no other host has; under "", the images with blocks
    that no reachable host has. The list is incomplete while images are `uncounted`.
    """

    problem: str = ""
    fix: str = ""
    risks: dict[str, str] = {}
    others: str = ""
    hosts: int = 0
    only_on: dict[str, str] = {}
    uncounted: bool = False

    def risk(self, image: str) -> str:
        return self.risks.get(image, self.others)


class Degradation(msgspec.Struct, frozen=True):
    """A loss of redundancy in `part` (one of `PARTS`). `subject` distinguishes entries for the same part."""

    part: str
    subject: str
    text: str
    fix: str


class Redundancy(msgspec.Struct, frozen=True, omit_defaults=True):
    """One host's redundancy report.

    Only one host counts the copies in the image store and sets `store`. The others set `expect_count`.
    `stopped` says by volume why a disk that is still on this host, without a VM, is not safe.
    `damaged` says by volume what a scrub could not repair.
    """

    degraded: tuple[Degradation, ...] = ()
    store: StoreCopies | None = None
    expect_count: bool = False
    stopped: dict[str, str] = {}
    damaged: dict[str, str] = {}
