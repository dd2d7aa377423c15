"""Commands for authors of hypervisor drivers: driver example, driver xen, driver test."""

from __future__ import annotations

import shlex
import sys
from importlib.resources import files
from pathlib import Path
from typing import Annotated

import typer

from lucos.cli.options import group
from lucos.cli.signatures import command
from lucos.common.errors import AlreadyExists, InputError, OperationFailed
from lucos.common.plain import counted, one_line

app = typer.Typer()
driver_app = group("Write and test a driver for another hypervisor.", "luc driver example my-qemu")
app.add_typer(driver_app, name="driver")

Driver = Annotated[
    str,
    typer.Option(
        help="The hypervisor's driver: libvirt, command, or an installed one.", show_default="libvirt"
    ),
]
Program = Annotated[str, typer.Option(help="The program that runs the guests. It implies --driver command.")]


@command(driver_app, "luc driver example my-qemu")
def example(file: Annotated[Path, "The file to make."]) -> None:
    """Write an example program for --driver command, which runs guests with plain QEMU."""
    _write_program(file, (files("lucos.hypervisors.command") / "plain_qemu.py").read_text())
    print(f"wrote {file}; try it with: luc driver test --program {file}")


@command(driver_app, "luc driver xen /usr/local/sbin/luc-xen")
def xen(file: Annotated[Path, "The file to make."]) -> None:
    """Write a program for --driver command, which runs paravirtual guests with Xen."""
    _write_program(file, f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -Im lucos.hypervisors.xen "$@"\n')
    print(f"wrote {file}; use it with: luc cluster create --program {file.absolute()}")


def _write_program(file: Path, text: str) -> None:
    try:
        file.touch(0o755, exist_ok=False)
        file.write_text(text)
    except FileExistsError:
        raise AlreadyExists(f"{file} exists", hint="choose another name") from None
    except OSError as error:
        raise InputError(f"cannot write {file}: {error.strerror}") from None


@command(
    driver_app, "luc driver test --program ./my-qemu", "luc driver test a_vm_moves --driver mine", name="test"
)
def run_suite(
    scenarios: Annotated[list[str] | None, typer.Argument(help="Only these scenarios.")] = None,
    driver: Driver = "",
    program: Program = "",
) -> None:
    """Run the conformance suite on a driver, with real guests on two hosts in a lab of its own."""
    from lucos.lab.conformance import conform

    def tell(scenario: str, failure: str) -> None:
        print(f"FAILED {scenario}: {one_line(failure)}" if failure else f"ok {scenario}", flush=True)

    failures = conform(driver, program, scenarios or (), tell)
    if failed := [name for name, failure in failures.items() if failure]:
        hint = f"give {failed[0]} as an argument to run it alone"
        raise OperationFailed(f"{len(failed)} of {counted(len(failures), 'scenario')} failed", hint=hint)
    print(f"{counted(len(failures), 'scenario')} passed")
