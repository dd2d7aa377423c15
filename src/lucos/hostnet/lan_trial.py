"""Changes one LAN of a running host on trial. A separate process, so that it outlives the agent.

The process prints its `Verdict`. It then rolls the change back, unless it reads `KEEP` in time.
"""

from __future__ import annotations

import json
import select
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.hostnet.lan_bridges import (
    all_links,
    change,
    heard,
    ignore_signals,
    ip,
    lost_neighbours,
    lower_links,
    set_lan,
)
from lucos.hostnet.taps import LAN_TAP, lan_bridge

KEEP = "keep\n"
UNDECIDED_S = 180.0
# One round of probes, which takes 3 s. A host that is cut off for a lease's time fences its VMs.
_ANSWER_S = 2.0


class Verdict(NamedTuple):
    """A `disruptive` failure may have cut the host off until the rollback."""

    error: str = ""
    hint: str = ""
    disruptive: bool = False


def _devices() -> dict[str, str]:
    """The interface of each address, outside the networks of VEs."""
    links = (link for link in ip("address", "show", "up") if not link["ifname"].startswith("luc-"))
    return {
        it["local"]: link["ifname"] for link in links for it in link["addr_info"] if it["scope"] == "global"
    }


def _check(lan: str, device: str) -> None:
    links = all_links()
    own = links.get(lan_bridge(lan), {}).get("ifname", "")
    if any(name.startswith(LAN_TAP) and link.get("master") == own for name, link in links.items()):
        raise Refused(f"VMs are still connected to {lan}", hint=f"luc lan show {lan} lists them")
    bridge = links.get(links.get(device, {}).get("master", device))
    for name, link in links.items():
        if link is bridge and name.startswith(lan_bridge("")) and name != lan_bridge(lan):
            other = name.removeprefix(lan_bridge(""))
            raise Refused(f"{device} already carries the LAN {other}", hint="use that LAN, or add --vlan")


def _apply(lan: str, old: str, new: str, undo: ExitStack) -> None:
    """Probes on all interfaces: a new VLAN, for example, takes frames away from its parent's bridge."""
    _check(lan, new)
    before = _devices()
    devices = sorted({*before.values()})
    with ThreadPoolExecutor(16) as pool:
        answering = dict(zip(devices, pool.map(heard, devices), strict=True))
    down = [link["ifname"] for link in lower_links(new, all_links()) if "UP" not in link["flags"]]
    if old:
        undo.callback(set_lan, lan, old, _ANSWER_S)
    undo.callback(change, [f"link set {name} down" for name in down])
    set_lan(lan, "", _ANSWER_S)
    undo.callback(set_lan, lan, "", _ANSWER_S)
    set_lan(lan, new, _ANSWER_S)
    after = _devices()
    moved = {before[own]: device for own, device in after.items() if before.get(own, device) != device}
    for device, peers in answering.items():
        if lost := lost_neighbours(moved.get(device, device), peers, _ANSWER_S):
            why = f"{', '.join(lost)} no longer answered on {device}: the change was rolled back"
            raise OperationFailed(why, hint="does the host's own traffic use that interface or VLAN?")


def main(lan: str, old: str, new: str) -> int:
    ignore_signals()
    try:
        with ExitStack() as undo:
            _apply(lan, old, new, undo)
            print(json.dumps(Verdict()), flush=True)
            if select.select([sys.stdin], [], [], UNDECIDED_S)[0] and sys.stdin.readline() == KEEP:
                undo.pop_all()
                return 0
    except LucError as error:
        print(json.dumps(Verdict(error.message, error.hint, isinstance(error, OperationFailed))))
    return 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
