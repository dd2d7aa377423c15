"""`luc exec`: runs a command in one or more guests."""

from __future__ import annotations

import os
import shlex
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from lucos.api import requests
from lucos.api.answers import GuestRan, VmRow
from lucos.api.client import Client
from lucos.cli.commands.guests.ssh_forward import ssh_command
from lucos.cli.invocation import Cli
from lucos.cli.options import Tagged, TimeoutS, tags_of
from lucos.cli.output.other_sites import rows_of_sites
from lucos.cli.output.render import say, warn
from lucos.cli.signatures import command
from lucos.common.child_processes import ProgramTimedOut, run_program
from lucos.common.errors import InputError, LucError, OperationFailed, UnknownObject
from lucos.common.plain import listed, one_line, plain
from lucos.model.names import matches

app = typer.Typer()

NOT_FOUND = 127
# Each ssh session takes two local processes and a connection to the agent.
SSH_AT_ONCE = 32
SSH_BYTES_MAX = 1024 * 1024


class _ExecCommand(TyperCommand):
    """Accepts options before and after the target. Arguments from the command's name on go to the guest."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        with_value = {
            name for each in self.params if not getattr(each, "is_flag", True) for name in each.opts
        }

        def end_of_options(at: int) -> int:
            while at < len(args) and args[at].startswith("-") and args[at] != "--":
                at += 2 if args[at] in with_value else 1
            return at

        target = end_of_options(0)
        if any(word.partition("=")[0] == "--tag" for word in args[:target]):  # --tag replaces the target
            return super().parse_args(ctx, [*args[:target], "", *args[target:]])
        command = end_of_options(target + 1)
        if command <= len(args):
            args = [*args[:target], *args[target + 1 : command], args[target], *args[command:]]
        return super().parse_args(ctx, args)


@command(
    app,
    "luc exec web1 uptime",
    "luc exec web1 --timeout 600 -- apt-get -y upgrade",
    "luc exec 'shop.web*' 'df -h / | tail -1'",
    "luc exec --tag prod -- uptime",
    name="exec",
    cls=_ExecCommand,
    context_settings={"allow_interspersed_args": False},
)
def execute(
    cli: Cli,
    target: Annotated[str, "A VM, a VE for all its VMs, or a pattern such as 'shop.w*'. Not with --tag."],
    command: Annotated[list[str], "The command to run. A single argument is run by the shell."],
    tag: Tagged = None,
    parallel: Annotated[int, typer.Option(min=0, help="Maximum number of VMs at a time; 0: no limit.")] = 0,
    ssh: Annotated[bool, "Log in as luc ssh does; USER@TARGET names the user."] = False,
    each: Annotated[bool, "Prefix each line with its VM; do not merge equal output."] = False,
    timeout_s: TimeoutS = 60.0,
) -> None:
    """Run a command in guests, and print its output when it exits.

    Needs qemu-guest-agent in the guest, but no network. With one VM, luc returns the command's exit code.
    The command gets no standard input. The shell is sh, and PowerShell on Windows.
    """
    words = command[1:] if command[0] == "--" else command
    if not words or (command[0] != "--" and words[0].startswith("-")):
        hint = f"write luc exec {shlex.quote(target)} --timeout 60 -- COMMAND"
        raise InputError("a command must follow the VMs", hint=hint)
    line = words[0] if len(words) == 1 else shlex.join(words)
    tags = tags_of(tag)
    if target and tags:
        raise InputError(f"both {target} and --tag are given", hint="leave one of them out")
    if ssh:
        results = _by_ssh(cli.client, target, tags, line, timeout_s, parallel)
    else:
        # The timeout applies to each VM, and VMs may be queued.
        request = requests.Exec(target, line, timeout_s, parallel, shell="any", tags=tags)
        try:
            results = cli.call(request)
        except KeyboardInterrupt:
            say("the command continues in the guests where it has started")
            raise
    if cli.for_people and len(results) == 1 and not each:
        _print(results[0])
    else:
        cli.show(results, lambda: _by_guest(results) if each else _folded(results), verbatim=True)
    failed = [ran for ran in results if ran.code != 0]
    if len(results) == 1 and failed and failed[0].code is not None:
        raise typer.Exit(failed[0].code if 0 < failed[0].code < 256 else 255)  # Windows has larger exit codes
    if len(results) == 1 and failed:
        raise OperationFailed(f"failed for {failed[0].vm}: {_error(failed[0])}")
    if failed:
        codes = Counter(_ending(ran.code) for ran in results)
        summed = ", ".join(f"{count} with {ending}" for ending, count in codes.most_common())
        absent = all(ran.code == NOT_FOUND for ran in results)
        hint = "no guest has that command; luc cp copies programs to them" if absent else ""
        raise OperationFailed(f"failed for {len(failed)} of {len(results)} VMs: {summed}", hint=hint)


def _by_ssh(
    client: Client, target: str, tags: tuple[str, ...], line: str, timeout_s: float, parallel: int
) -> list[GuestRan]:
    user, _, name = target.rpartition("@")
    ve = name.partition(".")[0]

    def own_rows(client: Client) -> list[VmRow]:
        rows = client.call(requests.Ps(tags=tags))
        if not tags and not any(ve in row.id.split(".") for row in rows):
            with suppress(UnknownObject):  # finds a VE of another site
                rows = client.call(requests.Ps(ve))
        return rows

    rows = rows_of_sites(client, own_rows, requests.SiteVms(tags=tags, ve=ve), warn)
    if tags and not rows:
        raise UnknownObject("no VM of the selected VEs runs", hint="luc ps -a lists stopped VMs, too")

    def is_meant(vm: str) -> bool:
        return bool(tags or vm.startswith(f"{name}.") or (set(name) & set("*?[") and matches(vm, name)))

    vms = [row.id for row in rows if is_meant(row.id.rpartition("/")[2])]

    def one(vm: str) -> GuestRan:
        site, _, own_name = vm.rpartition("/")
        try:
            there = Client(client.path, site) if site else client
            command = [*ssh_command(there, own_name, user, "BatchMode=yes"), line]
        except LucError as error:
            if not site:
                raise
            return GuestRan(vm, error=error.in_full)
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            try:
                ran = run_program(*command, timeout_s=timeout_s, check=False, stdout=out, stderr=err)
            except ProgramTimedOut:
                return GuestRan(vm, error=f"it has not ended within {timeout_s:g} s")
            cut = "more was printed than can be shown" if max(out.tell(), err.tell()) > SSH_BYTES_MAX else ""
            output = [
                os.pread(file.fileno(), SSH_BYTES_MAX, 0).decode(errors="replace") for file in (out, err)
            ]
        return GuestRan(vm, ran.returncode, output[0], output[1], cut)

    with ThreadPoolExecutor(min(parallel or SSH_AT_ONCE, SSH_AT_ONCE)) as pool:
        return list(pool.map(one, vms or [client.call(requests.Login(name)).vm]))


def _print(ran: GuestRan) -> None:
    for text, stream in ((ran.out, sys.stdout), (ran.err, sys.stderr)):
        stream.write(plain(text) if stream.isatty() else text)
        stream.flush()
    if "\N{REPLACEMENT CHARACTER}" in ran.out:
        say(f"\n{ran.vm}: bytes that are not UTF-8 were replaced; luc cp copies files unchanged")
    if ran.error and ran.code is not None:
        say(f"\n{ran.vm}: {one_line(ran.error)}")


def _error(ran: GuestRan) -> str:
    """The error without the VM's name, so that those of several VMs compare equal."""
    if not ran.error.startswith(ran.vm):
        return ran.error
    return ran.error.removeprefix(f"{ran.vm}: ").replace(f"{ran.vm} ", "it ", 1)


def _ending(code: int | None) -> str:
    return "no result" if code is None else f"exit code {code}"


def _lines(ran: GuestRan) -> tuple[str, ...]:
    return tuple(line for text in (ran.out, ran.err, _error(ran)) for line in plain(text).splitlines())


def _by_guest(results: Iterable[GuestRan]) -> list[str]:
    return [
        f"{ran.vm}: {line}"
        for ran in results
        for line in (*_lines(ran), *([f"({_ending(ran.code)})"] if ran.code else ()))
    ]


def _folded(results: Iterable[GuestRan]) -> list[str]:
    """Output lines, with identical results of several VMs shown once."""
    alike: dict[tuple[int | None, tuple[str, ...]], list[str]] = {}
    for ran in results:
        alike.setdefault((ran.code, _lines(ran)), []).append(ran.vm)
    lines = []
    for (code, output), vms in alike.items():
        ended = "" if code == 0 else f" (exit code {code})" if code is not None else " (failed)"
        lines += [f"{listed(vms)}{ended}:", *(f"  {line}" for line in output)]
    return lines
