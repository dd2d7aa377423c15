"""Requests that run commands in guests, or connect to them."""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from lucos.api import answers
from lucos.api.answers import (
    Outcome,
)
from lucos.api.requests.base import Request
from lucos.model.tags import Tags
from lucos.model.ve.network import TcpPort
from lucos.model.vm.guest_commands import FilePiece, Shell


class Exec(Request[list[answers.GuestRan]], frozen=True):
    """Run a `line` of the shell in guests. `target` may be a pattern, such as `shop.web*`.

    `parallel`: maximum VMs at a time; 0: no limit. `data`: its standard input. `binary`: `out` is in base64.
    `vms`: exactly these, instead of `target`. With `tags`, `target` is "". `shell`: `sh`, `powershell`, or
    `any`: PowerShell on Windows and sh elsewhere.
    `piece`: append `data` to a file, or read from it, instead of running `line`.
    """

    target: str
    line: str
    timeout_s: float = 60.0
    parallel: int = 0
    data: Annotated[bytes, msgspec.Meta(max_length=2**20)] = b""
    binary: bool = False
    vms: tuple[str, ...] = ()
    shell: Shell = "sh"
    piece: FilePiece | None = None
    tags: Tags = ()


class Load(Request[Outcome], frozen=True):
    """`wait_s`: how long to wait for a guest that is still starting."""

    vm: str
    workload: str
    wait_s: float = 300.0


class Workload(Request[list[Outcome]], frozen=True):
    """As `load`, for a `target` that is a VM, a VE or a host."""

    target: str
    workload: str
    wait_s: float = 300.0


class Console(Request[None], frozen=True):
    """After the answer the socket carries the serial line both ways."""

    carries_bytes: ClassVar[bool] = True
    vm: str


class Screen(Request[None], frozen=True):
    """After the answer the socket carries the graphical console (VNC), until the VM leaves its host."""

    carries_bytes: ClassVar[bool] = True
    vm: str


class Connect(Request[None], frozen=True):
    """After the answer the socket carries a TCP connection to a port of the VM."""

    carries_bytes: ClassVar[bool] = True
    vm: str
    port: TcpPort


class Login(Request[answers.Login], frozen=True):
    """Returns what `ssh` needs to reach and verify a VM."""

    vm: str
