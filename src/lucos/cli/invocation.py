"""The first parameter of a command that asks an agent: it sends the requests and prints their results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, TypeVar

from msgspec.structs import replace

from lucos.api import requests
from lucos.api.client import Client, OnEvent
from lucos.cli.options import Format, Output, Socket
from lucos.cli.output.columns import OUTCOME_COLUMNS
from lucos.cli.output.render import Column, say, show, show_rows, working
from lucos.cli.signatures import OptionGroup
from lucos.cli.site_choice import with_site
from lucos.common.errors import OperationFailed
from lucos.model import Outcome

T = TypeVar("T")


class PlainCli(OptionGroup):
    """For a command with `--socket`, but without `--format`."""

    last_in_help = True

    def __init__(self, socket: Socket = "") -> None:
        self.socket = socket

    @cached_property
    def client(self) -> Client:
        return Client(self.socket)

    def call(self, request: requests.Request[T], on_event: OnEvent | None = None) -> T:
        return self.client.call(request, on_event=on_event)

    def act(self, request: requests.Request[T], doing: str, watch: bool = False) -> T:
        """Ask the agent for a change, and show its events meanwhile."""
        client = Client(self.client.path)  # without the operation id of an earlier call
        try:
            with working(doing, watch=watch, goes_on=True) as tell:
                return client.call(request, on_event=tell)
        except KeyboardInterrupt:
            if isinstance(request, requests.Drain):
                say(f"luc host undrain {request.node} stops the drain")
            elif name := client.operation_id:
                cancel = f"if it has begun, luc operation cancel {name}"
                say(f"luc operation wait {name} shows how it ends; {cancel}")
            raise


class Cli(PlainCli):
    """For a command with `--format` and `--socket`."""

    def __init__(self, output: Output = Format.TABLE, socket: Socket = "") -> None:
        super().__init__(socket)
        self.output = output
        self.for_people = output is Format.TABLE

    def show(self, value: Any, lines: Callable[[], Sequence[str]] = list, *, verbatim: bool = False) -> None:
        show(value, self.output, lines, verbatim=verbatim)

    def show_rows(self, rows: Sequence[Any], columns: Sequence[Column], *, empty: str = "nothing") -> None:
        show_rows(rows, columns, self.output, empty=empty)

    def report(self, outcomes: list[Outcome], empty: str = "nothing") -> None:
        """Print how each action ended; raises `OperationFailed` when one failed."""
        if self.for_people:
            outcomes = [replace(it, error=with_site(it.error), note=with_site(it.note)) for it in outcomes]
        self.show_rows(outcomes, OUTCOME_COLUMNS, empty=empty)
        if failed := [outcome for outcome in outcomes if not outcome.ok]:
            first = f"{failed[0].vm}: {failed[0].error or 'no reason given'}"
            what = f"{len(failed)} of {len(outcomes)} VMs, {first}" if len(outcomes) > 1 else first
            hint = f"luc events and luc info {failed[0].vm} say more"
            raise OperationFailed(f"failed for {what}", hint=hint)
