"""The pauses and bounds of retries and polling."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lucos.common import retries
from lucos.common.backoff import Backoff
from lucos.common.retries import Attempts, poll, retry


@pytest.fixture
def pauses(monkeypatch):
    slept = []
    clock = SimpleNamespace(sleep=slept.append, monotonic=lambda: 100 + sum(slept))
    monkeypatch.setattr(retries, "time", clock)
    return slept


@pytest.mark.parametrize("in_asyncio", [False, True])
@pytest.mark.parametrize(
    ("pause", "bounds", "expected"),
    [
        (Backoff(1, 5), {"tries": 6}, [1, 2, 4, 5, 5]),
        (2, {"timeout_s": 5, "tries": 9}, [2, 2, 2]),
        (lambda elapsed_s: 1 + 2 * elapsed_s, {"tries": 4}, [1, 3, 9]),
        (2, {"timeout_s": -1}, []),
    ],
)
def test_pauses_come_only_between_attempts(pauses, monkeypatch, in_asyncio, pause, bounds, expected):
    attempts = Attempts(pause, **bounds)

    async def sleep(pause_s):
        pauses.append(pause_s)

    async def numbers():
        monkeypatch.setattr(asyncio, "sleep", sleep)
        monkeypatch.setattr(asyncio.get_running_loop(), "time", retries.time.monotonic)
        return [number async for number in attempts]

    assert (asyncio.run(numbers()) if in_asyncio else list(attempts)) == list(range(len(expected) + 1))
    assert pauses == expected


def test_a_poll_checks_once_more_after_its_last_pause(pauses):
    assert poll(lambda: sum(pauses) == 6, 2, 5)
    assert not poll(lambda: False, 2, 5)


def test_only_transient_errors_are_retried_and_the_last_error_is_raised(pauses):
    action = Mock(side_effect=[OSError(), "done", ValueError("lasting"), OSError("first"), OSError("last")])
    assert retry(action, OSError, Attempts(1)) == "done"
    with pytest.raises(ValueError, match="lasting"):
        retry(action, OSError, Attempts(1))
    with pytest.raises(OSError, match="last"):
        retry(action, OSError, Attempts(1, tries=2))
    assert pauses == [1, 1]
