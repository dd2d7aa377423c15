"""Starts a backup as a VE that is cut off from all networks, waits for its guests, and deletes it."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from lucos.access.orders import managed
from lucos.api.backups import BackupRow
from lucos.backups.operations.relay import quiet
from lucos.backups.operations.restore import restore, ve_in
from lucos.common.errors import LucError
from lucos.control import backup_targets as registry
from lucos.control.context import Context
from lucos.control.guest_commands import run_in_guest
from lucos.control.queries.trackers import survey_of
from lucos.environments.backups import contents
from lucos.environments.backups.records import TESTS, TargetRecord
from lucos.environments.backups.restore import DiscardVe
from lucos.environments.name_lookup import locations
from lucos.model import Outcome, VmState

ASK_S = 1.0
COMMAND_S = 30.0


async def boot_test(
    context: Context, target: TargetRecord, row: BackupRow, timeout_s: float
) -> list[Outcome]:
    """Test-boot a backup. Returns an outcome for each VM that was running, under its original name."""
    ve = contents.as_test(contents.without_network(await ve_in(target, row)))
    name = f"{ve.name[:40]}-verify-{secrets.token_hex(4)}"
    await TESTS.put(context.agent, name, row.id)
    tell = partial(context.progress, ve.name)
    async with registry.leased(context.agent, TESTS.key(name), f"a test of {ve.name}", tell):
        try:
            started = await restore(context, target, row, ve, name, force=True, into="nowhere")
            asked = (o for o in started if o.state == VmState.RUNNING or not o.ok)
            outcomes = await asyncio.gather(*(_answered(context, each, timeout_s) for each in asked))
        finally:
            with suppress(LucError):  # the backup runner retries
                await discard_test(context, name)
    return [replace(each, vm=f"{ve.name}.{each.vm.partition('.')[2]}") for each in outcomes]


async def _answered(context: Context, started: Outcome, timeout_s: float) -> Outcome:
    if not started.ok:
        return started
    now_s, vm, why = asyncio.get_running_loop().time, started.vm, ""
    began_s = now_s()
    while now_s() < began_s + timeout_s:
        try:
            node = locations(await survey_of(context.agent, vm.partition(".")[0])).get(vm, "")
            await run_in_guest(context.agent, vm, node, "exit 0", COMMAND_S, shell="any")
        except LucError as error:
            why = error.message.removeprefix(f"{vm}: ")
            await asyncio.sleep(max(ASK_S, (now_s() - began_s) / 20))
        else:
            return Outcome(vm, True, node=node, duration_s=now_s() - began_s, note="its guest answers")
    return Outcome(vm, False, node=started.node, error=f"no answer in {timeout_s:g} s: {why}")


async def discard_test(context: Context, name: str) -> None:
    await managed(quiet(context), partial(DiscardVe, ve=name), {name})
    await TESTS.delete(context.agent, name)
