"""Sandboxes a policy's process, and limits its resources."""

from __future__ import annotations

import ctypes
import os
import resource
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

NOBODY = 65534
# Lower priority than guests, but not the lowest: see `lucos.placement.worker`.
NICENESS = 10
_SYSTEM = ("/usr", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache", "/etc/localtime", "/dev/null")
_ROOT = "/run"
_NEWNS, _NEWIPC, _NEWNET = 0x20000, 0x8000000, 0x40000000
_BIND, _RECURSIVE, _PRIVATE = 0x1000, 0x4000, 0x40000
_NO_NEW_PRIVS = 38


def confine(folders: Iterable[str]) -> None:
    """Switch to the user nobody, with no network, in a chroot with only system programs and `folders`.

    Dropping privileges is not enough: some of a host's sockets are open to every user. Needs root.
    """
    libc = ctypes.CDLL(None, use_errno=True)

    def call(name: str, *arguments: object) -> None:
        if getattr(libc, name)(*arguments):
            raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")

    def mount(source: str, target: str, kind: bytes | None, flags: int) -> None:
        call("mount", os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), None)

    call("unshare", _NEWNS | _NEWIPC | _NEWNET)
    mount("none", "/", None, _RECURSIVE | _PRIVATE)
    paths = sorted({os.path.abspath(path) for path in (*_SYSTEM, *folders) if os.path.exists(path)} - {"/"})
    opened = {path: os.open(path, os.O_PATH) for path in paths}
    mount("tmpfs", _ROOT, b"tmpfs", 0)
    os.chmod(_ROOT, 0o755)
    os.umask(0o022)
    for path, fd in opened.items():
        source, inside = f"/proc/self/fd/{fd}", Path(_ROOT + path)
        if not os.path.lexists(inside):
            inside.parent.mkdir(parents=True, exist_ok=True)
            inside.mkdir() if os.path.isdir(source) else inside.touch()
            mount(source, str(inside), None, _BIND | _RECURSIVE)
        os.close(fd)
    os.chroot(_ROOT)
    os.chdir("/")
    os.setgroups([])
    os.setresgid(NOBODY, NOBODY, NOBODY)
    os.setresuid(NOBODY, NOBODY, NOBODY)
    call("prctl", _NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    # More processes would each have the whole limit of memory.
    resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))


def limit(memory_mib: int) -> None:
    """Limit priority and memory. If the host still runs out, the OOM killer picks this process first."""
    os.nice(NICENESS)
    with suppress(OSError):  # only Linux has it
        Path("/proc/self/oom_score_adj").write_text("1000")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ValueError):  # the user's own limit is lower, or the system has none
        resource.setrlimit(resource.RLIMIT_AS, (memory_mib << 20, memory_mib << 20))
