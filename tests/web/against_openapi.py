"""`make test-openapi`: schemathesis sends the server what its document allows, and what it does not."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.common.errors import Refused
from lucos.control.context import Context
from lucos.web import limits
from support.web_luc import WebLuc

# Made-up arguments reach only handlers that stay inside the simulated cluster. The others open files, ports
# and connections, or would lock the test out.
SIMULATED = "checkpoints datadisks info jobs records rules ves vms volumes access.access access.events"
SIMULATED += " lucos.monitoring.operations.overview access.quotas access.usage"
ALSO = (requests.Ping, requests.Nodes, requests.Keys, requests.WebStatus, requests.Audit, requests.Targets)
ALSO += (requests.WebHosts, requests.ShowOidc, requests.DisableOidc)
BUT = (requests.Give, requests.RemoveToken, requests.Store, requests.Download)
SETTINGS = """
[checks.positive_data_acceptance]
# 422: no schema can say which texts are VE files, cursors or filters.
# 403: a made-up name in Luc-Owner has no quota.
expected-statuses = ["2xx", "403", "404", "409", "412", "422"]
[checks.negative_data_rejection]
expected-statuses = ["400", "404", "405", "412", "422"]
[[operations]]
include-path = "/auth/login"
checks.positive_data_acceptance.expected-statuses = ["401", "422", "429"]
"""


def test_the_server_keeps_to_its_document(
    luc: WebLuc, govern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_context: Context, _request: object) -> None:
        raise Refused("not in this test")

    async def read_at_once(context: Context, request: requests.ReadEvents) -> object:
        return await read_events(context, replace(request, wait_s=0.0))

    read_events = TABLE[requests.ReadEvents].handler
    for kind, entry in TABLE.items():
        topic = entry.handler.__module__.removeprefix("lucos.agent.operations.")
        if kind is requests.ReadEvents:
            monkeypatch.setitem(TABLE, kind, dataclasses.replace(entry, handler=read_at_once))
        elif kind in BUT or not (topic in SIMULATED.split() or kind in ALSO):
            monkeypatch.setitem(TABLE, kind, dataclasses.replace(entry, handler=refuse))
    monkeypatch.setattr(limits, "BURST", float("inf"))
    luc.root.call(requests.Launch("mini", "shop"), answer_timeout_s=None)
    (tmp_path / "schemathesis.toml").write_text(SETTINGS)
    with luc.server_in_thread():
        (tmp_path / "openapi.json").write_text(json.dumps(luc.http(govern, "/openapi.json").body))
        options = ["--url", luc.url, "--tls-verify", str(luc.ca), "-H", f"Authorization: Bearer {govern}"]
        options += ["--checks", "all", "--seed", "1"]
        program = os.environ["SCHEMATHESIS"]
        more = (os.environ.get("OPTIONS") or "--phases fuzzing --max-examples 3").split()
        local = os.environ | {"no_proxy": "*"}
        assert not subprocess.call([program, "run", "openapi.json", *options, *more], cwd=tmp_path, env=local)
