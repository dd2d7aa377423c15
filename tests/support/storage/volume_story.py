"""A scripted history: one VE on four simulated hosts, without random faults."""

from __future__ import annotations

from typing import Any

import pytest

from lucos.api import requests
from lucos.hypervisors.simulated.disks import Disks
from lucos.images.stores.base import StoreFull
from support.history.draws import KINDS
from support.history.scripted import Script, described

VM = "a.x"


class Story(Script):
    """The VE `a` runs on four hosts, and its guests have written much."""

    def __init__(self, of_ve: str = "", reliability: str = "", vms: str = "x", disk: str = "") -> None:
        super().__init__()
        self.fleet.disks.late_share = 1.0
        self.ve = described("a", vms, KINDS.index((of_ve, reliability)), disk)
        self.pass_time(1.0)
        self.do(requests.Run(self.ve))
        for _ in range(20):
            self.write()
        self.home = self.fleet.where(VM)
        self.others = [host for host in self.members if host != self.home]

    def do(self, request: requests.Request[Any], *back: str, host: str = "") -> Any:
        answer = self.type(request.op, request, back, host)
        assert answer.ok, answer.error
        return answer.result


def fill_store(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Disks, "upload", lambda _, disks, _tell, then: then(StoreFull("too full") if disks else None)
    )
