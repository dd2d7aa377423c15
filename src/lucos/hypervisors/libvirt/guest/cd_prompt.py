"""Answers the Windows CD, which boots by UEFI only if a key is pressed within a few seconds.

The firmware tries the CD only if the disk does not boot, and copies the prompt to the serial console.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable

from lucos.hypervisors.libvirt.connection import libvirt
from lucos.hypervisors.libvirt.domains import Call, Domains

_PROMPT = re.compile(r"Press any key to boot from CD or DVD[.\s]*\Z")
_POLL_S = 0.5
_KEY_ENTER = 28


async def answer_cd_prompt(vm: str, call: Call, printed: Callable[[], str]) -> None:
    """Wait for the prompt of one boot, if the VM may show it. `printed` blocks."""

    def press(domains: Domains) -> None:
        domains.check_thawed(vm)
        domains.find(vm).sendKey(libvirt().VIR_KEYCODE_SET_LINUX, 0, [_KEY_ENTER], 1)

    spec = await call(vm, lambda d: d.spec_of(vm))
    if any(spec.cdroms) and spec.hardware.settled().firmware != "bios":
        while not _PROMPT.search(await asyncio.to_thread(printed)):
            await asyncio.sleep(_POLL_S)
        await call(vm, press)
