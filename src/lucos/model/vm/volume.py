"""Names of disks and images of volumes, on which agents and disk services must agree."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import count
from typing import NamedTuple

TRASH_SUFFIX = "+aside"
"""The image of a volume in the trash is named by the volume's id and this suffix."""
SEAL_SUFFIX = "+seal"
"""The image of a seal is named by the seal's id and this suffix."""
EMPTY_SEAL_VERSION = 1
"""The latest version of a seal's image until the seal is uploaded."""
CHECKPOINTS_MAX, SEALS_MAX = 200, 224
"""For each disk. The seals beyond its checkpoints are for backups and restores."""
LEGACY_SEALS_MAX = 32
"""A replica on a host of 0.4.0 takes no more."""
NAMELESS = "lost+found"
"""The volume name of a disk whose VM is unknown."""

_VOLUME = re.compile(r"[\w-]+((\.[\w-]+)+|\+disk|\.[0-9a-f]{16}\+memory)")
_MEMORY = re.compile(r"[^.]+\.([0-9a-f]{16})\+memory")
_SEALED = re.compile(r"[^@]+@seal-([0-9a-f]{16})")
_TOKEN = re.compile(r"([0-9a-f]{8})-[0-9a-f]{4}-8[0-9a-f]{3}-8[0-9a-f]{3}-([0-9a-f]{12})")


class Token(NamedTuple):
    """The fencing token in a disk's name: the disk is number `epoch` in the lineage `seed`.

    The token lets the store reject a former writer without asking the registry. To libvirt and to earlier
    releases, the name is an ordinary UUID. Names that earlier releases created contain no token.
    """

    seed: str
    epoch: int

    def name(self, salt: int) -> str:
        digits = f"{salt % 16**10:010x}"
        return f"{self.epoch:08x}-{digits[:4]}-8{digits[4:7]}-8{digits[7:]}-{self.seed}"


def may_be_volume(image: str) -> bool:
    """Whether the image name may refer to a volume: the latest data of a VM's disk or of a data disk."""
    return bool(_VOLUME.fullmatch(image))


def sealed(volume: str, seal: str) -> str:
    """The reference to a volume as it was at a seal. It can be used like `NAME@NUMBER`."""
    return f"{volume}@seal-{seal}"


def seal_of(reference: str) -> str:
    """The id of the seal that the reference names, or ""."""
    return found[1] if (found := _SEALED.fullmatch(reference)) else ""


def seal_image(seal: str) -> str:
    return seal + SEAL_SUFFIX


def memory_volume(reference: str) -> str:
    """The volume for the memory that belongs to a sealed boot disk; "" for any other reference."""
    seal = seal_of(reference) if "." in reference else ""
    return seal and f"{reference.partition('.')[0]}.{seal}+memory"


def memory_seal(volume: str) -> str:
    """The id of a `memory_volume`'s seal, or ""."""
    return found[1] if (found := _MEMORY.fullmatch(volume)) else ""


def may_be_seal(reference: str) -> bool:
    """Whether the reference names a seal, or a version number of a volume, which may stand for one."""
    name, _, number = reference.partition("@")
    is_volume = may_be_volume(name) or name.endswith(TRASH_SUFFIX)
    return bool(seal_of(reference)) or (is_volume and number.isdecimal())


def may_be_on_host(image: str) -> bool:
    """Whether a host may have to upload the image before it can be read."""
    return may_be_volume(image) or may_be_seal(image)


def token_of(disk: str) -> Token | None:
    found = _TOKEN.fullmatch(disk)
    return Token(found[2], int(found[1], 16)) if found else None


def is_later(disk: str, than: str) -> bool:
    """Whether the tokens in the names prove that `disk` was created after the disk `than`."""
    one, other = token_of(disk), token_of(than)
    return bool(one and other and one.seed == other.seed and one.epoch > other.epoch)


def may_commit(disk: str, writer: str, *, untold: bool) -> bool:
    """Whether a disk may commit to its volume's image, whose `writer` the store records ("": none).

    An `untold` disk was created while the store was unreachable, so `writer` may still be its predecessor.
    """
    if writer in ("", disk) or is_later(disk, writer):
        return True
    return untold and not is_later(writer, disk) and (bool(token_of(disk)) or not token_of(writer))


def may_move(writer: str, fence: str, expected: str) -> bool:
    """Whether a name with this `writer` still has the volume that a rename has seen with `expected`."""
    return writer in (expected, fence) or is_later(fence, writer)


def published_names(volume: str) -> Iterator[str]:
    """Candidate names for an image made from the volume. The first unused name is taken."""
    stem = volume.replace(".", "-").replace("+", "-")
    return (f"{stem}-{number}" if number > 1 else stem for number in count(1))
