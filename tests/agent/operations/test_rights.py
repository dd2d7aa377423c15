"""What callers with fewer permissions than root see and do."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from lucos.agent import catalog
from lucos.api import requests
from lucos.api.answers import OperationRow, OperationState
from lucos.common.errors import ErrorKind, Forbidden, InputError
from lucos.common.jsonlines import Failure
from lucos.control.context import Caller, Context, Permission
from lucos.control.journal import Journal
from lucos.model import Event
from lucos.model.vefile import VeFile
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent

LOOK = frozenset({Permission.LOOK})
GOVERN = frozenset(Permission)
TEXT = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\n'
SHOP = VeFile(
    f'# sesame\n{TEXT}[cloud-init]\nuser_data = "first.sh"\n', files={"first.sh": "#!/bin/sh\nsesame"}
)


async def ignore(_: Event) -> None:
    pass


def luc_of() -> SimulatedCluster:
    luc = SimulatedCluster.small(1, 2, scheduler=SchedulerSettings(strategy="none"))
    luc.settle()
    return luc


def ask(luc: SimulatedCluster, request: requests.Request[Any], permissions: frozenset[Permission]) -> Any:
    agent = SimulatedAgent(luc, "h1")
    return agent.run(catalog.answer(Context(agent, Caller("anna", None, permissions), ignore), request))


def test_who_looks_sees_no_secret_of_a_ve() -> None:
    luc = luc_of()
    ask(luc, requests.Run(file=SHOP), GOVERN)
    for name in ("shop", "shop.db"):
        assert b"sesame" in msgspec.json.encode(ask(luc, requests.Info(name), GOVERN))
        seen = msgspec.json.encode(ask(luc, requests.Info(name), LOOK))
        assert b"shop.db" in seen
        assert b"sesame" not in seen
        assert b"host_seed" not in seen
    with pytest.raises(Forbidden):  # it would tell whether a guess of `user_data` is right
        ask(luc, requests.Plan(file=SHOP), LOOK)


def test_who_looks_sees_no_error_that_quotes_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    luc, error = luc_of(), Failure(ErrorKind.INPUT_ERROR, "'sesame' is not a public key")
    row = OperationRow("1", "launch", "web", "root", "h1", 1.0, OperationState.FAILED, 2.0, error=error)

    async def read(*_: object) -> list[OperationRow]:
        return [row]

    monkeypatch.setattr(Journal, "_read", read)
    for request in (requests.Operations(), requests.ShowOperation("1")):
        assert "sesame" in str(ask(luc, request, GOVERN))
        assert "sesame" not in str(ask(luc, request, LOOK))
    with pytest.raises(InputError, match="its request had an error"):
        ask(luc, requests.WaitOperation("1"), LOOK)
