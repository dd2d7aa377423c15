"""A lab whose hosts serve the web UI."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from lucos.api import Client, requests
from lucos.api.web import Role
from lucos.lab import lab_together, lab_up
from lucos.lab.network import holder_pid
from lucos.lab.processes import run
from lucos.model.vefile import VeFile

# What the tests measured, told at the end of the run.
figures: list[str] = []


class PageLab:
    """h1 and h2 on site s1, h3 on s2. `url` and `root` are those of h1. `options` go to `lab_up`."""

    def __init__(self, name: str, **options: Any) -> None:
        self.name = name
        self.state = lab_up(name, **{"nodes": 3, "sites": 2, "cpus": 1.0, "registry": "etcd"} | options)
        lab_together(self.state)
        self.root = Client(self.state.hosts[0].socket)
        self.urls = {host.name: f"https://{host.address}:7443" for host in self.state.hosts}
        self.url = self.urls["h1"]
        self.call(requests.EnableWeb())
        # The browser runs on the switch, where it reaches all hosts and nothing else.
        run([*self.inside("switch"), "ip", "-batch", "-"], "addr add 10.77.0.250/16 dev s1\nlink set lo up\n")

    def inside(self, host: str) -> list[str]:
        return ["nsenter", f"--net=/proc/{holder_pid(self.name, host)}/ns/net", "--"]

    def call(self, request: requests.Request[Any]) -> Any:
        return self.root.call(request, answer_timeout_s=None)

    @contextmanager
    def running(self, ve_file: str) -> Iterator[None]:
        name = self.call(requests.Run(file=VeFile(ve_file))).name
        try:
            yield
        finally:
            self.call(requests.Delete(name))

    def token(self, name: str, role: Role | None = None, **more: Any) -> str:
        return self.call(requests.CreateToken(name, role, **more)).secret
