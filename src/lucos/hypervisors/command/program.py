"""Runs the program: the operation is its argument, the request its input, the answer its output. Blocks."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TypeVar

import msgspec

from lucos.common import syscalls
from lucos.common.errors import EnvironmentMissing, LucError, OperationFailed
from lucos.common.plain import one_line
from lucos.hypervisors.command.protocol import VERSION, Described, Failed, Usage
from lucos.hypervisors.timeouts import STANDSTILL_S

OUTPUT_BYTES_MAX = 1024 * 1024
POLL_S = 0.25

T = TypeVar("T")


class Program:
    """The program at `path`. Raises `EnvironmentMissing` unless it can run, and only root can change it."""

    def __init__(self, path: str) -> None:
        self.path = path
        example = "luc driver example FILE writes one for plain QEMU"
        if not os.path.isabs(path):
            text = f"the absolute path of its program, not {path!r}" if path else "a program"
            raise EnvironmentMissing(f"the driver command needs {text}", hint=example)
        if not os.path.isfile(path):
            raise EnvironmentMissing(f"the hypervisor's program {path} is absent", hint=example)
        if not os.access(path, os.X_OK):
            raise EnvironmentMissing(f"{path} is not executable", hint=f"chmod +x {path}")
        found = os.stat(path)
        if found.st_uid not in (0, os.geteuid()) or found.st_mode & 0o022:
            hint = f"chown root {path}; chmod go-w {path}"
            raise EnvironmentMissing(f"{path} runs as root, and other users can change it", hint=hint)
        with open(path, "rb") as file:
            first = file.readline(256)
        if first.startswith((b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")) or first.endswith(b"\r\n"):
            text = "a byte order mark or the line ends of Windows"
            raise EnvironmentMissing(f"{path} was saved with {text}", hint=f"dos2unix {path}")

    def describe(self, accel: str) -> Described:
        found = self.call("describe", {"accel": accel}, Described)
        if found.protocol != VERSION:
            text = f"{self.path} speaks protocol {found.protocol}, and this release speaks {VERSION}"
            raise EnvironmentMissing(text, hint="docs/reference/hypervisors.md describes it")
        if found.name == "libvirt":
            raise EnvironmentMissing(f"{self.path} calls itself libvirt", hint="give it a name of its own")
        return found

    def usage(self) -> Usage:
        return self.call("usage", {}, Usage)

    def call(
        self,
        operation: str,
        request: Mapping[str, object],
        answer: type[T],
        limit_s: float = STANDSTILL_S,
        attend: Callable[[], None] = lambda: None,
    ) -> T:
        """Run one operation and decode its answer, or raise `OperationFailed`.

        `attend` is called every `POLL_S`. If it raises, the program is killed.
        """
        until_s = time.monotonic() + limit_s
        # Files, not pipes: a guest's process may keep them open.
        with _file() as out, _file() as err, self.running(operation, request, out, err) as process:
            with opened(syscalls.pidfd_open(process.pid)) as ended:
                while not readable([ended], POLL_S):
                    if time.monotonic() > until_s:
                        raise OperationFailed(f"{self.path} {operation} did not end within {limit_s:.0f} s")
                    if max(_size(out), _size(err)) > OUTPUT_BYTES_MAX:
                        raise OperationFailed(f"{self.path} {operation} printed more than 1 MiB")
                    attend()
            text = os.pread(out.fileno(), OUTPUT_BYTES_MAX, 0)
            if code := process.wait():
                tail = os.pread(err.fileno(), 400, max(_size(err) - 400, 0))
                raise self._failure(operation, code, text, tail)
        return self.decode(operation, text.strip() or b"{}", answer)

    def decode(self, operation: str, output: bytes, answer: type[T]) -> T:
        try:
            return msgspec.json.decode(output, type=answer)
        except (msgspec.MsgspecError, UnicodeError) as error:
            text = one_line(output[:80].decode(errors="replace"))
            hint = "docs/reference/hypervisors.md says what it must answer"
            raise OperationFailed(f"{self.path} {operation} answered {text}: {error}", hint=hint) from None

    @contextmanager
    def running(
        self, operation: str, request: Mapping[str, object], out: IO[bytes] | int, err: IO[bytes] | None
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start the program.

        It is killed when the block or this thread exits, so it never outlives the agent.
        """
        with _file() as given:
            given.write(msgspec.json.encode(request) + b"\n")
            given.seek(0)
            command = ["setpriv", "--pdeathsig", "KILL", self.path, operation]
            try:
                process = subprocess.Popen(command, stdin=given, stdout=out, stderr=err, process_group=0)
            except OSError as error:
                raise OperationFailed(f"{self.path} cannot be started: {error}") from None
        with process:
            try:
                yield process
            finally:
                if process.returncode is None:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)

    def _failure(self, operation: str, code: int, out: bytes, err: bytes) -> LucError:
        with suppress(msgspec.MsgspecError, UnicodeError):
            failed = msgspec.json.decode(out, type=Failed)
            text = f"{Path(self.path).name} {operation}: {one_line(failed.error[:1000])}"
            return OperationFailed(text, hint=one_line(failed.hint[:1000]))
        how = f"ended with status {code}" if code > 0 else f"was ended by signal {-code}"
        tail = one_line(" ".join(err.decode(errors="replace").split()))
        return OperationFailed(f"{self.path} {operation} {how}" + (tail and f": {tail}"))


def readable(fds: list[int], timeout_s: float | None) -> set[int]:
    """The descriptors that are readable or at EOF. Unlike `select`, this accepts high descriptor numbers."""
    poll = select.poll()
    for fd in fds:
        poll.register(fd, select.POLLIN)
    return {fd for fd, _ in poll.poll(None if timeout_s is None else timeout_s * 1000)}


@contextmanager
def opened(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)


def _file() -> IO[bytes]:
    return open(syscalls.memfd_create("luc-program"), "w+b", buffering=0)


def _size(file: IO[bytes]) -> int:
    return os.fstat(file.fileno()).st_size
