"""qemu-img, which knows the formats of disk files.

Files are named to it as JSON block nodes with a driver each, never as plain names: those may be addresses of
other things (`nbd:...`), and a format guessed twice may be guessed differently.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import msgspec

from lucos.common import syscalls
from lucos.common.errors import EnvironmentMissing, InputError, OperationFailed

Node = dict[str, object]
"""A block node in the terms of QEMU's `blockdev-add`."""
Progress = Callable[[str, int, int], None]
"""Takes the name of the step, the bytes done and the total."""

FORMATS = ("raw", "qcow2", "vmdk", "vdi", "vhdx")
# The kind of vmdk, and the controller, with which ESXi takes a disk; others take it, too.
_WRITTEN = {"vmdk": ("-o", "subformat=streamOptimized,adapter_type=lsilogic")}
_PERCENT = re.compile(rb"\((\d+)\.\d+/100%\)")


class QemuFailed(OperationFailed):
    """qemu-img failed. Carries its last error line, without the file's name."""


def check_format(format: str) -> None:
    """Raise `InputError` for a format that luc does not read and write."""
    if format not in FORMATS:
        raise InputError(f"there is no format {format!r}", hint=f"formats: {', '.join(FORMATS)}")


def named(node: Node) -> str:
    """How a node is given on the command line."""
    return "json:" + msgspec.json.encode(node).decode()


def run(*arguments: str, pass_fds: Sequence[int] = (), fine: tuple[int, ...] = (0,)) -> bytes:
    """What qemu-img prints; raises `QemuFailed` when its exit code is not one of `fine`."""
    with _started(arguments, pass_fds, fine) as output:
        return output.read()


def lines(*arguments: str) -> Iterator[bytes]:
    """What qemu-img prints, line by line: for output of any length."""
    with _started(arguments, (), (0,)) as output:
        yield from output


def convert(fd: int, target: Path, format: str, progress: Progress) -> None:
    """Write the raw disk in `fd` as a new file `target`."""
    source, total = f"/dev/fd/{fd}", os.fstat(fd).st_size
    arguments = ("convert", "-p", "-f", "raw", "-O", format, *_WRITTEN.get(format, ()), source, str(target))
    with _started(arguments, (fd,), (0,)) as output:
        # One line that is written over and over, each time begun with a carriage return.
        while text := output.read(32):
            for found in _PERCENT.findall(text):
                progress("writing", total * int(found) // 100, total)


@contextmanager
def _started(arguments: Sequence[str], pass_fds: Sequence[int], fine: tuple[int, ...]) -> Iterator[IO[bytes]]:
    # Not a pipe, which would need draining, and not a file, as the drive may be full.
    with open(syscalls.memfd_create("complaints"), "w+b") as errors:
        try:
            process = subprocess.Popen(
                ("qemu-img", *arguments),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                pass_fds=pass_fds,
            )
        except FileNotFoundError:
            raise EnvironmentMissing(
                "the program qemu-img is absent", hint="apt-get install qemu-utils"
            ) from None
        with process:
            assert process.stdout is not None
            try:
                yield process.stdout
            except BaseException:
                process.kill()
                raise
        if process.returncode not in fine:
            errors.seek(0)
            raise QemuFailed(_last_error_line(errors.read().decode(errors="replace")))


def _last_error_line(errors: str) -> str:
    """`qemu-img: Could not open 'json:{...}': Image is corrupt` -> `Image is corrupt`."""
    last = (errors.strip() or "qemu-img failed without a word").splitlines()[-1]
    return re.sub(r"^(qemu-img: )?(.*'(json|file):.*?': )?", "", last)
