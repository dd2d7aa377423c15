"""Reads the load of guests from the XML of a gmond, for the host actor."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from math import isfinite
from xml.parsers import expat

from lucos.api.answers import Finding
from lucos.api.findings import ok, warning
from lucos.common.errors import Unreachable
from lucos.common.plain import counted, listed
from lucos.control.config import Ganglia
from lucos.control.controller import Controller
from lucos.model.host_port import at_port
from lucos.resources.load.demand import GuestLoads

PERIOD_S, READ_S = 10.0, 5.0
XML_BYTES_MAX = 16 << 20
AGE_MAX_S = 300.0
IDLE, WAITING = "cpu_idle", "cpu_wio"


class _Reader:
    """Parses gmond's XML. `busy` has each machine's CPU demand, as a fraction of its CPUs."""

    def __init__(self) -> None:
        self.busy: dict[str, float] = {}
        self._host, self._depth = "", 0
        self._pct: dict[str, float] = {}
        self._parser = expat.ParserCreate()
        self._parser.StartElementHandler, self._parser.EndElementHandler = self._start, self._end
        self._parser.EntityDeclHandler = self._entity

    def feed(self, data: bytes) -> None:
        self._parser.Parse(data, not data)

    def _entity(self, *_: object) -> None:
        raise ValueError("it declares entities")

    def _start(self, tag: str, values: dict[str, str]) -> None:
        self._depth += 1
        if (self._depth == 1) != (tag == "GANGLIA_XML") or self._depth > 32:
            raise ValueError("it is not that of a gmond")
        if tag == "HOST":
            self._host, self._pct = values.get("NAME", "").lower(), {}
        elif tag == "METRIC" and values.get("NAME") in (IDLE, WAITING):
            with suppress(KeyError, ValueError):
                # TN is the value's age, and TMAX the longest pause that its sender has promised.
                pct, age_s, pause_s = (float(values[name]) for name in ("VAL", "TN", "TMAX"))
                if isfinite(pct) and age_s <= min(2 * pause_s, AGE_MAX_S):
                    self._pct[values["NAME"]] = pct

    def _end(self, tag: str) -> None:
        self._depth -= 1
        if tag == "HOST" and IDLE in self._pct:
            # The remainder includes steal time, so it shows the demand on an overloaded host too.
            self.busy[self._host] = min(max(1 - sum(self._pct.values()) / 100, 0.0), 1.0)


def read_loads(source: Ganglia) -> dict[str, float]:
    """Each guest's CPU demand (0 to 1), by lower-case name. Blocks. Raises `Unreachable`."""
    reader, size_bytes, until_s = _Reader(), 0, time.monotonic() + READ_S
    try:
        with socket.create_connection((source.address, source.port), READ_S) as line:
            while (left_s := until_s - time.monotonic()) > 0:
                line.settimeout(left_s)
                data = line.recv(1 << 16)
                if (size_bytes := size_bytes + len(data)) > XML_BYTES_MAX:
                    raise ValueError(f"it is larger than {XML_BYTES_MAX >> 20} MiB")
                reader.feed(data)
                if not data:
                    return reader.busy
        raise TimeoutError
    except OSError as error:
        why = error.strerror or f"no whole answer within {READ_S:g} s"
    except (expat.ExpatError, LookupError, ValueError) as error:
        why = f"its XML cannot be read: {error}"
    hint = "start gmond, or correct [ganglia] in agent.toml; until then the hypervisor's figures count"
    raise Unreachable(f"gmond at {at_port(source.address, source.port)}: {why}", hint=hint)


class GangliaReader(Controller):
    name = "ganglia"
    period_s = PERIOD_S

    def __init__(self, source: Ganglia, tell: Callable[[GuestLoads], None]) -> None:
        super().__init__()
        self._source, self._tell = source, tell

    async def step(self) -> None:
        self._tell(GuestLoads(await asyncio.to_thread(read_loads, self._source), 3 * PERIOD_S))


def check_ganglia(source: Ganglia) -> list[Finding]:
    try:
        names = sorted(read_loads(source))
    except Unreachable as failure:
        return [warning(failure.message, failure.hint)]
    if not names:
        return [warning(f"gmond has no fresh {IDLE} of any guest", "let the guests' gmond send to it")]
    return [ok(f"gmond has the load of {counted(len(names), 'machine')}: {listed(names, 3)}")]
