"""Tests that use `loop` run with the compiled core, and with the Python loop."""

from __future__ import annotations

import pytest
from nbd_loops import choose_loop


@pytest.fixture(params=["compiled", "python"])
def loop(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    choose_loop(request.param, monkeypatch)
    return request.param
