"""Runs the programs of iproute2 and nftables, which configure a host's network."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from lucos.common.errors import EnvironmentMissing, OperationFailed

_COMMAND_S = 10.0


async def read(program: str, *arguments: str) -> list[dict[str, Any]]:
    """Run the program with `-j` and return its entries."""
    said, complaints = await run(program, "-j", *arguments)
    if complaints:
        raise OperationFailed(f"{program} {' '.join(arguments)}: {complaints.strip()}")
    return [entry for entry in json.loads(said or "[]") if entry]


async def run(program: str, *arguments: str, given: str = "") -> tuple[str, str]:
    """Run the program with `given` as its input. Return its standard output and standard error."""
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            program, *arguments, stdin=pipe, stdout=pipe, stderr=pipe
        )
    except FileNotFoundError:
        raise EnvironmentMissing(
            f"the program {program} is absent", hint="apt-get install iproute2 nftables"
        ) from None
    try:
        async with asyncio.timeout(_COMMAND_S):
            said, complaints = await process.communicate(given.encode())
    except TimeoutError:
        raise OperationFailed(f"{program} did not end within {_COMMAND_S:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
    return said.decode(), complaints.decode()
