"""The invariants hold in all interleavings of small systems. A violation prints its path and replay."""

from __future__ import annotations

from functools import partial

import pytest

from lucos.simulator.explore.cases import CASES
from lucos.simulator.explore.explorer import Explorer
from lucos.simulator.explore.forking import Digester, freeze, thaw
from lucos.simulator.explore.transcript import decode, story, tell


@pytest.mark.sample(1)
def test_invariants_hold_in_every_state(explored_case: str, explore_path: str | None) -> None:
    explorer = Explorer(CASES[explored_case]())
    if explore_path is not None:
        path = decode(explorer, explore_path)
        print(f"\n{story(explorer, path, len(path))}")
        return
    report = explorer.explore()
    print(report)
    assert report.finding is None, tell(explorer, report.finding)
    assert report.complete


class Waiter:
    def __init__(self) -> None:
        self.answered: list[str] = []
        self.on_reply = partial(self.note, self.answered)

    def note(self, hosts: list[str], host: str) -> None:
        hosts.append(host)


def test_different_callbacks_have_different_digests_and_their_copies_the_same() -> None:
    waiter, digest = Waiter(), Digester().digest
    callbacks = [
        partial(print, []),
        partial(waiter.note, []),
        partial(waiter.note, ["h1"]),
        partial(waiter.note, [], host="h1"),
        lambda: "accepted",
        lambda: "refused",
        *(lambda host=host: host for host in ("h1", "h2")),
    ]
    assert len({*map(digest, callbacks)}) == len(callbacks)
    assert [*map(digest, thaw(freeze(callbacks)))] == [*map(digest, callbacks)]


def test_the_callback_of_a_fork_changes_only_that_fork() -> None:
    original = Waiter()
    fork = thaw(freeze(original))
    fork.on_reply("h1")
    assert (original.answered, fork.answered) == ([], ["h1"])
