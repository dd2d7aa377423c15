"""What qemu-guest-agent does around the instant of a checkpoint, in guests that have it. Calls block."""

from __future__ import annotations

from typing import Any
from xml.etree import ElementTree

from lucos.hypervisors.connection import libvirt

_ANSWER_S = 3
_THAWS_MAX = 6
_CONNECTED = "devices/channel/target[@name='org.qemu.guest_agent.0'][@state='connected']"
_COMMAND_TIMEOUT = 112
"""VIR_ERR_AGENT_COMMAND_TIMEOUT, which the Python binding of Debian 12 has no name for."""


def freeze(domain: Any) -> bool:
    """Have all that was written brought to the disk, and nothing more written; whether `thaw` is needed."""
    lv = libvirt()
    try:
        domain.agentSetResponseTimeout(_ANSWER_S, 0)
        domain.fsFreeze()
    except lv.libvirtError as error:
        # One that is slow may do it yet. Others are not there, or cannot.
        return bool(error.get_error_code() == _COMMAND_TIMEOUT)
    return True


def thaw_restored(domain: Any) -> None:
    """The memory in a checkpoint is that of a frozen guest."""
    domain.agentSetResponseTimeout(_ANSWER_S, 0)
    for _ in range(_THAWS_MAX):
        if ElementTree.fromstring(domain.XMLDesc()).find(_CONNECTED) is None or thaw(domain):
            return


def thaw(domain: Any) -> bool:
    """Have the guest write again; False when it has not heard."""
    lv = libvirt()
    try:
        domain.fsThaw()
    except lv.libvirtError as error:
        deaf = (_COMMAND_TIMEOUT, lv.VIR_ERR_AGENT_UNRESPONSIVE, lv.VIR_ERR_AGENT_UNSYNCED)
        return error.get_error_code() not in deaf
    return True
