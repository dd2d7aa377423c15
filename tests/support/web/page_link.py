"""Runs a command that prints a link to the page, and asks its API."""

from __future__ import annotations

import http.client
import json
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from lucos.lab.processes import PATIENCE_S


@contextmanager
def linked(*words: str) -> Iterator[Callable[..., Any]]:
    """Yields `ask(operation, **body)`, which gives the result or the error. It posts if there is a body."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE

    def ask(operation: str, **body: object) -> Any:
        headers = {"Authorization": f"Bearer {token}", "Prefer": "wait=60"}
        with closing(
            http.client.HTTPSConnection("127.0.0.1", int(port), context=tls, timeout=PATIENCE_S)
        ) as server:
            server.request(
                "POST" if body else "GET", f"/v1/{operation}", json.dumps(body) if body else None, headers
            )
            answer = json.load(server.getresponse())
        return answer.get("result", answer.get("error"))

    with subprocess.Popen(
        [sys.executable, "-m", "lucos.cli", *words], stdout=subprocess.PIPE, text=True
    ) as command:
        try:
            assert command.stdout
            port, token = (
                command.stdout.readline().strip().removeprefix("https://127.0.0.1:").split("/#token=")
            )
            yield ask
        finally:
            command.terminate()
    assert command.returncode == 0
