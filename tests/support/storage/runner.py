"""Runs storage histories in forks of one interpreter. pytest has threads, so it cannot fork them itself."""

from __future__ import annotations

import gc
import os
import pickle
import shlex
import subprocess
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

from support.mutation import Change, mutate
from support.storage.forks import in_namespaces
from support.storage.history import StorageHistory


@contextmanager
def history_runner() -> Iterator[Callable[..., Counter[str]]]:
    """A function that runs the history of a seed, with optional `changes` to the product's code.

    It returns how often each kind of step and check ran, or raises `AssertionError`.
    """

    def run(seed: int, changes: Sequence[Change] = (), kind: type = StorageHistory) -> Counter[str]:
        pickle.dump((seed, changes, kind), process.stdin)
        process.stdin.flush()
        failure, counts = pickle.load(process.stdout)
        if failure:
            test = os.environ["PYTEST_CURRENT_TEST"].rpartition(" ")[0]
            raise AssertionError(f"{failure}\nreplay: pytest {shlex.quote(test)} --history-seed {seed} -s")
        return counts

    unshare = ["unshare", "--mount", "--pid", "--kill-child", *(["--map-root-user"] if os.getuid() else [])]
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen(
            [*unshare, sys.executable, "-m", __name__, folder],
            cwd=Path(__file__).parents[2],
            env=os.environ | {"PYTHONHASHSEED": "0", "MALLOC_ARENA_MAX": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process,
    ):
        try:
            yield run
        finally:
            process.kill()


def _run(folder: Path, seed: int, changes: Sequence[Change], kind: type) -> tuple[str, Counter[str]]:
    for change in changes:
        mutate(SimpleNamespace(setattr=setattr), *change)
    history = kind(seed, folder)
    try:
        history.run()
    except Exception as error:
        traceback.print_exc()
        return "\n".join((f"seed {seed}: {error}", *history.steps)), history.counts
    return "", history.counts


def main(folder: Path) -> None:
    with open(os.dup(1), "wb", buffering=0) as answers:
        os.dup2(2, 1)
        gc.freeze()
        while sys.stdin.buffer.peek():
            pickle.dump(in_namespaces(partial(_run, folder, *pickle.load(sys.stdin.buffer))), answers)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
