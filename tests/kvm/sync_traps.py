"""Holds threads of a server's disk service before chosen syncs, so that a power cut hits known steps.

Every Python of the package imports this on the server. `TRAPS` lists pairs of regular expressions: one for
a calling function, and one for the paths that it has synced so far, joined by spaces. A trap holds one
thread for good, and then adds a line to `HELD`.
"""

import json
import os
import re
import sys
from collections import defaultdict
from functools import cache
from pathlib import Path
from threading import Event
from traceback import walk_stack

TRAPS, HELD = Path("/run/sync-traps"), Path("/run/sync-traps.held")

_synced = defaultdict(str)
_sprung = set()


def _check(fd):
    callers = " ".join(frame.f_code.co_qualname for frame, _ in walk_stack(sys._getframe()))
    for caller, paths in json.loads(TRAPS.read_bytes()):
        if caller not in _sprung and re.search(rf"\b{caller}\b", callers):
            _synced[caller] += " " + (path := os.readlink(f"/proc/self/fd/{fd}"))
            if re.search(paths, _synced[caller]):
                _sprung.add(caller)
                with HELD.open("a") as held:
                    print(caller, "before the sync of", path, file=held)
                Event().wait()


def _trapped(sync):
    def call(file):
        if TRAPS.exists():
            _check(file if isinstance(file, int) else file.fileno())
        sync(file)

    return call


@cache  # a virtual environment reads its .pth files twice
def install():
    os.fsync, os.fdatasync = _trapped(os.fsync), _trapped(os.fdatasync)
