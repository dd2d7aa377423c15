"""Runs a child process to its end. Daemons and children that stream their output use `Popen` instead."""

from __future__ import annotations

import io
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from lucos.common.errors import EnvironmentMissing, OperationFailed

_REAP_S = 1.0
"""Longest wait for a killed child. The child may hang in the kernel, or a grandchild may hold its pipes."""


class ProgramTimedOut(OperationFailed):
    """A program exceeded its timeout and was killed."""


class ProgramResult(NamedTuple):
    returncode: int
    stdout: str
    stderr: str


def run_program(
    *command: str,
    input: str | bytes | None = None,
    timeout_s: float | None = None,
    check: bool = True,
    hint: str = "",
    install_hint: str = "",
    **options: Any,
) -> ProgramResult:
    """Run a program and capture its output. The program reads `input`, never the caller's stdin.

    Raises `EnvironmentMissing` with `install_hint` if the program is absent, and `ProgramTimedOut`.
    With `check`, a non-zero exit code raises `OperationFailed` with the last error line and `hint`.
    `options` go to `subprocess.Popen`, and may redirect `stdout` and `stderr`.
    """
    with (
        _translated_errors(command, timeout_s, install_hint),
        subprocess.Popen(command, **_streams(input) | options) as process,
    ):
        try:
            output = process.communicate(_encode(input), timeout_s)
        finally:
            process.kill()
            returncode = process.wait()
    return _result(command, returncode, output, check, hint)


async def run_program_async(
    *command: str,
    input: str | bytes | None = None,
    timeout_s: float | None = None,
    check: bool = True,
    hint: str = "",
    install_hint: str = "",
    **options: Any,
) -> ProgramResult:
    """Like `run_program`. Cancellation kills the program."""
    import asyncio  # too slow to import for the command line

    with _translated_errors(command, timeout_s, install_hint):
        process = await asyncio.create_subprocess_exec(*command, **_streams(input) | options)
        try:
            async with asyncio.timeout(timeout_s):
                output = await process.communicate(_encode(input))
        finally:
            if process.returncode is None:
                process.kill()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_REAP_S):
                        await process.communicate()
    return _result(command, await process.wait(), output, check, hint)


def _streams(input: str | bytes | None) -> dict[str, Any]:
    pipe = subprocess.PIPE
    return {"stdin": subprocess.DEVNULL if input is None else pipe, "stdout": pipe, "stderr": pipe}


def _encode(input: str | bytes | None) -> bytes | None:
    return input.encode() if isinstance(input, str) else input


@contextmanager
def _translated_errors(command: Sequence[str], timeout_s: float | None, install_hint: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        if error.filename != command[0]:  # the working directory is missing
            raise
        raise EnvironmentMissing(f"the program {command[0]} is absent", hint=install_hint) from None
    except (subprocess.TimeoutExpired, TimeoutError):
        raise ProgramTimedOut(f"{' '.join(command[:2])} did not end within {timeout_s:g} s") from None


def _result(
    command: Sequence[str], returncode: int, output: Sequence[bytes | None], check: bool, hint: str
) -> ProgramResult:
    stdout, stderr = (io.TextIOWrapper(io.BytesIO(data or b""), "utf-8", "replace").read() for data in output)
    if check and returncode:
        last_line = (stderr.strip() or f"exit code {returncode}").splitlines()[-1]
        raise OperationFailed(f"{' '.join(command[:2])} failed: {last_line}", hint=hint)
    return ProgramResult(returncode, stdout, stderr)


def avoid_vfork() -> None:
    """For a process with files on NFS, where a new child waits for the server as it closes them.

    Before 3.11.5, Python holds the GIL during vfork, so all threads would wait too.
    """
    if sys.hexversion < 0x030B0500:
        vars(subprocess)["_USE_VFORK"] = False
