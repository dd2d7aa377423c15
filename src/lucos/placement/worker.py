"""The solver process, `python -m lucos.placement.worker`: reads problems and writes solutions.

Standard input and output carry frames: 4 bytes of length (big endian) and msgpack. Each `Request` gets one
`Reply`, one at a time. The process runs at low priority. It exits when a request times out or input ends.
"""

from __future__ import annotations

import os
import select
import signal

import msgspec

from lucos.common.errors import ErrorKind, LucError
from lucos.common.frames import PIPE_FRAMES
from lucos.placement.problem import Budget, Problem, Solution

# Lower priority than guests, but not the lowest: busy guests would starve the solver that must relieve their
# host.
NICENESS = 10


class Request(msgspec.Struct, frozen=True):
    """A problem to solve. `limit_s` is the caller's remaining timeout."""

    problem: Problem
    budget: Budget
    limit_s: float


class Reply(msgspec.Struct, frozen=True):
    """The solution, or the error (`kind` is its `LucError` class) that kept it from being found."""

    solution: Solution | None = None
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE


def frame(message: Request | Reply) -> bytes:
    """A message as it goes over the pipe."""
    return PIPE_FRAMES.encode(msgspec.msgpack.encode(message))


def answer(request: Request) -> Reply:
    """Solve; errors of input become the reply."""
    from lucos.placement.solver.solve import solve

    try:
        return Reply(solve(request.problem, request.budget))
    except LucError as error:
        return Reply(error=error.message, kind=error.kind)


def main() -> None:
    """Serve standard input until it ends."""
    os.nice(NICENESS)
    source, sink = os.fdopen(0, "rb", closefd=False), os.fdopen(os.dup(1), "wb")
    # Whatever a library prints must not get between the frames.
    os.dup2(2, 1)
    requests = msgspec.msgpack.Decoder(Request)
    if not select.select([source], [], [], 0.0)[0]:
        # No request is waiting yet, so preload the modules that hard problems need.
        import lucos.placement.solver.improve
        import lucos.placement.solver.solve  # noqa: F401
    for body in PIPE_FRAMES.bodies(source.readinto):
        request = requests.decode(body)
        # The timer kills the process even if the caller is gone, or inside native code.
        signal.setitimer(signal.ITIMER_REAL, request.limit_s)
        reply = answer(request)
        signal.setitimer(signal.ITIMER_REAL, 0.0)
        sink.write(frame(reply))
        sink.flush()


if __name__ == "__main__":
    main()
