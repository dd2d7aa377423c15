"""Runs other people's programs for a test."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

INTEGRATIONS = Path(__file__).parents[2] / "integrations"
PATIENCE_S = 900.0


def run(*words: object, code: int = 0, **options: Any) -> str:
    """All that the command prints."""
    options.setdefault("input", "")
    done = subprocess.run(
        [*map(str, words)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PATIENCE_S,
        **options,
    )
    assert done.returncode == code, done.stdout
    return done.stdout


@contextmanager
def running(*words: object) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*map(str, words)], stdin=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.kill()
