"""Runs the programs of iproute2 and nftables, which configure a host's network."""

from __future__ import annotations

import json
from typing import Any

from lucos.common.child_processes import run_program_async
from lucos.common.errors import OperationFailed

_COMMAND_S = 10.0


async def read(program: str, *arguments: str) -> list[dict[str, Any]]:
    """Run the program with `-j` and return its entries."""
    output, errors = await run(program, "-j", *arguments)
    if errors:
        raise OperationFailed(f"{program} {' '.join(arguments)}: {errors.strip()}")
    return [entry for entry in json.loads(output or "[]") if entry]


async def run(program: str, *arguments: str, given: str = "") -> tuple[str, str]:
    """Run the program with `given` as its input. Return its standard output and standard error."""
    hint = "apt-get install iproute2 nftables"
    done = await run_program_async(
        program, *arguments, input=given, timeout_s=_COMMAND_S, check=False, install_hint=hint
    )
    return done.stdout, done.stderr
