"""Model checking of production actors on a few hosts: every order of messages, timers and a crash.

`Explorer(case).explore()` visits all states of a case within its bounds, or finds the shortest path to an
invariant violation. `tell` formats that path. `docs/reference/invariants.md` says what is covered.
"""

from typing import TYPE_CHECKING

from lucos.compat.moved_modules import deprecated_names

if TYPE_CHECKING:
    from lucos.simulator.explore.case import Bounds, Case, Told
    from lucos.simulator.explore.cases import CASES, LONG, QUICK
    from lucos.simulator.explore.explorer import Explorer, Finding, Report
    from lucos.simulator.explore.transcript import decode, encode, story, tell
else:
    __getattr__ = deprecated_names(
        __name__,
        {
            "case": ("Bounds", "Case", "Told"),
            "cases": ("CASES", "LONG", "QUICK"),
            "explorer": ("Explorer", "Finding", "Report"),
            "transcript": ("decode", "encode", "story", "tell"),
        },
        "it serves the tests of LUC OS; lucos.simulator.Laws checks a simulation of your own",
    )

__all__ = [
    "CASES",
    "LONG",
    "QUICK",
    "Bounds",
    "Case",
    "Explorer",
    "Finding",
    "Report",
    "Told",
    "decode",
    "encode",
    "story",
    "tell",
]
