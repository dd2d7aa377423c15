"""The loss of a host, as a browser sees it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from page_lab import PageLab

from lucos.api import requests
from lucos.common.errors import Unreachable
from lucos.lab import lab_kill, lab_revive, lab_together
from lucos.lab.processes import PATIENCE_S, run, wait_until

_SILENCE = "table inet silence { chain out { type filter hook output priority 0; policy drop; }; }"


@contextmanager
def power_cut(lab: PageLab, host: str, *, silently: bool = True) -> Iterator[None]:
    """Unless `silently`, its kernel still resets connections. Afterwards all hosts serve again."""
    nft = [*lab.inside(host), "nft"]
    if silently:
        run([*nft, _SILENCE])
    try:
        lab_kill(lab.name, host)
        yield
    finally:
        if silently:
            run([*nft, "delete table inet silence"])
        lab_revive(lab.name, host)
        lab_together(lab.state)
        wait_until(lambda: _all_serve(lab), PATIENCE_S, f"the server of {host}", poll_s=0.2)


def _all_serve(lab: PageLab) -> bool:
    with suppress(Unreachable):
        return all(each.url for each in lab.call(requests.WebStatus()).hosts)
    return False
