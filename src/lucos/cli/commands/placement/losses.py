"""Output of the failover capacity check: `luc check --lose`, and its warning in `luc doctor`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from lucos.api import requests
from lucos.api.answers import Finding, Status
from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.common.plain import counted, listed

if TYPE_CHECKING:
    from lucos.placement.losses.survival import Loss

LOSSES_SHOWN_MAX, VMS_SHOWN_MAX = 20, 5
DOCTOR_S = 5.0


def lines_of(losses: Sequence[Loss]) -> list[str]:
    """List the host failures that are not tolerated, with their VMs and migrations, then the others."""
    bad, good = (
        [loss for loss in losses if not loss.borne],
        [loss.name for loss in losses if loss.borne],
    )
    lines = [line for loss in bad[:LOSSES_SHOWN_MAX] for line in _told(loss)]
    if len(bad) > LOSSES_SHOWN_MAX:
        lines.append(f"... {len(bad) - LOSSES_SHOWN_MAX} more (--format json has them all)")
    if good:
        more = "; ..." if len(good) > LOSSES_SHOWN_MAX else ""
        lines.append(f"can be lost: {'; '.join(good[:LOSSES_SHOWN_MAX])}{more}")
    unknown = sum(not (loss.stranded and loss.proved) for loss in bad)
    total = f"{len(losses)} {'loss' if len(losses) == 1 else 'losses'}"
    if bad and unknown == len(losses):
        return [*lines, f"not known whether the {total.removeprefix('1 ')} can be borne"]
    return [
        *lines,
        f"{len(good)} of {total} can be borne" + (f"; not known for {unknown} more" if unknown else ""),
    ]


def _told(loss: Loss) -> Iterator[str]:
    verb = "cannot restart" if loss.proved else "found no place, but that is not proved"
    verdict = f"{listed(loss.stranded, VMS_SHOWN_MAX)} {verb}" if loss.stranded else "not known"
    yield f"without {loss.name}: {verdict}"
    for vm, why in list(loss.stranded.items())[:VMS_SHOWN_MAX]:
        yield f"  {vm}: {why}"
    yield from (f"  {doubt}" for doubt in loss.doubts if doubt not in loss.stranded.values())
    if loss.moves:
        moves = ", ".join(f"{move.vm} {move.source} -> {move.destination}" for move in loss.moves)
        how_few = "the fewest possible" if loss.fewest else "the fewest found"
        yield f"  to make room, {counted(len(loss.moves), 'move')} ({how_few}): {moves}"
    if loss.remark:
        yield f"  {loss.remark}"


def examine_losses(client: Client, node: str) -> list[Finding]:
    """Warn if VMs with a restart policy could not fail over.

    Returns nothing if the agent does not answer quickly.
    """
    try:
        exposure = client.call(requests.Exposure(restarting=True), answer_timeout_s=DOCTOR_S)
        if not exposure.cluster:
            return []
        from lucos.placement.losses.live import live_losses, unchecked

        bad = [loss for loss in live_losses(exposure, "1", all_vms=False, advised=0) if loss.stranded]
    except LucError:
        return []
    if not bad:
        untold = ", ".join(unchecked(exposure))
        text = f"VMs with a restart have a place after the loss of any one host; not checked: {untold}"
        return [Finding(node, "losses", Status.OK, text)]
    vm, why = next(iter(bad[0].stranded.items()))
    hosts = listed([loss.name for loss in bad], 3)
    lost = f"one of {hosts}" if len(bad) > 1 else hosts
    text = f"not all VMs could restart after the loss of {lost}; {vm}: {why}"
    return [
        Finding(node, "losses", Status.WARNING, text, "luc check --lose 1 names the VMs, and moves that help")
    ]
