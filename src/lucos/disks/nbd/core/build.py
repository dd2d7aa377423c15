"""Compiles the core: `python build.py`. It imports nothing of LUC OS, so that packaging can run it.

The library's name has a hash of its sources, so a stale build is never loaded. It does not link to Python.
"""

from __future__ import annotations

import os
import platform
import shlex
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
FLAGS = (
    *("-std=gnu11", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-pthread", "-fvisibility=hidden"),
    *("-D_FILE_OFFSET_BITS=64", "-U_FORTIFY_SOURCE", "-D_FORTIFY_SOURCE=2", "-fstack-protector-strong"),
    "-Wl,-z,relro,-z,now",
)


def library_path() -> Path:
    """Where the build of the current sources is, or would be. LUC_CORE_DIR names another folder."""
    sources = b"".join(path.read_bytes() for path in sorted(SOURCES.glob("*.[ch]")))
    digest = sha256(sources + " ".join(FLAGS).encode()).hexdigest()[:16]
    return Path(os.environ.get("LUC_CORE_DIR") or SOURCES, f"core-{platform.machine()}-{digest}.so")


def build() -> None:
    """Compile with CC and CFLAGS, unless the build is current. Stale builds are removed."""
    target = library_path()
    for stale in set(target.parent.glob("core-*.so")) - {target}:
        stale.unlink(missing_ok=True)
    if not target.exists():
        draft = target.with_suffix(f".{os.getpid()}.tmp")
        compiler, more = shlex.split(os.environ.get("CC", "cc")), shlex.split(os.environ.get("CFLAGS", ""))
        files = sorted(path.name for path in SOURCES.glob("*.c"))
        subprocess.run([*compiler, *FLAGS, *more, "-o", draft, *files], cwd=SOURCES, check=True, timeout=600)
        draft.replace(target)


if __name__ == "__main__":
    try:
        build()
    except (OSError, subprocess.SubprocessError) as error:
        why = error if isinstance(error, OSError) else "the compiler failed"
        sys.exit(f"the compiled core was not built: {why}. It needs gcc, and headers of Linux 6.1 or later")
