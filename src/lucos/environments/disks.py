"""Deletes the disks of VMs, or turns them into images."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from lucos.actors.keeping import Discard
from lucos.actors.ports import HYPERVISOR, LAST, LEFT
from lucos.environments.luc import Luc
from lucos.errors import OperationFailed

DISCARD_S = 60.0


async def discard(luc: Luc, vms: Sequence[str], *, keep: bool) -> dict[str, str]:
    """Delete the disks of VMs, or `keep` them as images. Returns the image of each VM.

    The disk of a running VM is deleted when the VM ends.
    """
    if not vms:
        return {}
    answer = await luc.calls.reply(HYPERVISOR, partial(Discard, vms=tuple(vms), keep=keep), DISCARD_S)
    if answer is None or not answer.ok:
        why = answer.error if answer else "no answer in time"
        hint = "repeat the command; luc doctor checks the store"
        raise OperationFailed(f"the disks of {vms[0].partition('.')[0]} cannot be deleted: {why}", hint=hint)
    return dict(zip(vms, answer.images, strict=False))


def said(image: str) -> str:
    """Describe what a VM boots from, for messages."""
    return {LEFT: "its disk", LAST: "what the store has of its disk"}.get(image, image) or "its image"
