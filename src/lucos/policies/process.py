"""Starts the process of a policy and exchanges frames with it, within limits of time and size. It blocks."""

from __future__ import annotations

import os
import re
import selectors
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Callable
from contextlib import suppress

import msgspec

from lucos.common.frames import PIPE_FRAMES
from lucos.common.plain import plain
from lucos.policies.protocol import ANSWER_BYTES_MAX, Answer, Question, Start, frame, own_line
from lucos.policies.settings import GRACE_S, OwnPolicySettings
from lucos.policies.source import Source
from lucos.policies.state import State

PRINTED_BYTES_MAX = 8192
"""The limit on a policy's printed output per decision."""
_COMMAND = (sys.executable, "-PBu", "-m", "lucos.policies.worker")
_INHERITED = ("HOME", "LD_LIBRARY_PATH", "PYTHONHOME", "PYTHONPATH", "TZ")
# Sets have the same order in each run, and numpy starts no threads.
_ENVIRONMENT = {"PYTHONHASHSEED": "0", "PYTHONUTF8": "1", "OPENBLAS_NUM_THREADS": "1"}
_FRAME = re.compile(r'^  File "(.*)", line (\d+) in ', re.MULTILINE)


class PolicyProcess:
    """A policy's child process. Raises `OSError` if it cannot start. Close it after an error answer."""

    def __init__(
        self, source: Source, settings: OwnPolicySettings, *, confined: bool, seed: int | None
    ) -> None:
        self.source = source
        self._timeout_s = settings.timeout_s
        self._faults, theirs = os.pipe()
        try:
            self._process = subprocess.Popen(
                _COMMAND,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                pass_fds=(theirs,),
                env={name: os.environ[name] for name in _INHERITED if name in os.environ} | _ENVIRONMENT,
                start_new_session=True,
            )
        except OSError:
            os.close(self._faults)
            raise
        finally:
            os.close(theirs)
        self.close: Callable[[], object] = weakref.finalize(self, _end, self._process, self._faults)
        limits = (settings.timeout_s, settings.memory_mib)
        self._unsent = frame(Start(source, settings.options, *limits, theirs, confined, seed))

    def kill(self) -> None:
        """Kill the process, so that a running `ask` returns. Thread-safe."""
        self._process.kill()

    def ask(self, state: State | None) -> tuple[Answer, str]:
        """The answer, and what the policy has printed."""
        question, self._unsent = self._unsent + frame(Question(state)), b""
        reply, printed, faults, late = self._exchange(memoryview(question))
        text = plain(printed.decode(errors="replace"))
        if answer := PIPE_FRAMES.peek(reply):
            with suppress(msgspec.MsgspecError, UnicodeDecodeError):
                return msgspec.msgpack.decode(answer.body, type=Answer), text
        self.kill()
        code = self._process.wait()
        if late or code == -signal.SIGALRM:
            error = f"it took more than {self._timeout_s:g} s (scheduler.policy.timeout_s)"
        elif reply:
            error = f"its answer is garbled, or larger than {ANSWER_BYTES_MAX >> 20} MiB"
        else:
            how = f"signal {-code}, {signal.strsignal(-code)}" if code < 0 else f"exit code {code}"
            error = f"its process ended with {how}"
        stack = [(file, int(line)) for file, line in _FRAME.findall(faults.decode(errors="replace"))]
        return Answer(error=error, at=own_line(stack, self.source)), text

    def _exchange(self, question: memoryview) -> tuple[bytearray, bytearray, bytearray, bool]:
        """Send the question, and read until a full reply or EOF.

        Returns the pipes' data and a timeout flag.
        """
        process = self._process
        assert process.stdin
        assert process.stdout
        assert process.stderr
        reply, printed, faults = bytearray(), bytearray(), bytearray()
        until_s = time.monotonic() + self._timeout_s + GRACE_S
        os.set_blocking(process.stdin.fileno(), False)
        with selectors.DefaultSelector() as pipes:
            pipes.register(process.stdin, selectors.EVENT_WRITE)
            pipes.register(process.stdout, selectors.EVENT_READ, (reply, ANSWER_BYTES_MAX))
            pipes.register(process.stderr, selectors.EVENT_READ, (printed, PRINTED_BYTES_MAX))
            pipes.register(self._faults, selectors.EVENT_READ, (faults, PRINTED_BYTES_MAX))
            while pipes.get_map() and not PIPE_FRAMES.peek(reply) and len(reply) < ANSWER_BYTES_MAX:
                if (left_s := until_s - time.monotonic()) <= 0:
                    return reply, printed, faults, True
                for key, _ in pipes.select(left_s):
                    if key.data is None:
                        try:
                            question = question[os.write(key.fd, question) :]
                        except BrokenPipeError:
                            question = question[:0]
                        more = bool(question)
                    else:
                        kept, most = key.data
                        data = os.read(key.fd, 2**16)
                        kept += data[: most - len(kept)]
                        more = bool(data)
                    if not more:
                        pipes.unregister(key.fileobj)
        return reply, printed, faults, False


def _end(process: subprocess.Popen[bytes], faults: int) -> None:
    with process:
        process.kill()
    os.close(faults)
