"""Freezes and thaws a guest's file systems for a checkpoint, through qemu-guest-agent. Calls block."""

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
    """Flush and freeze the guest's file systems. Return whether `thaw` is needed."""
    lv = libvirt()
    try:
        domain.agentSetResponseTimeout(_ANSWER_S, 0)
        domain.fsFreeze()
    except lv.libvirtError as error:
        # After a timeout the guest may still freeze. Other errors mean no agent, or no support.
        return bool(error.get_error_code() == _COMMAND_TIMEOUT)
    return True


def thaw_restored(domain: Any) -> None:
    """Thaw a guest restored from a checkpoint, whose memory was saved with its file systems frozen."""
    domain.agentSetResponseTimeout(_ANSWER_S, 0)
    for _ in range(_THAWS_MAX):
        if ElementTree.fromstring(domain.XMLDesc()).find(_CONNECTED) is None or thaw(domain):
            return


def thaw(domain: Any) -> bool:
    """Thaw the guest's file systems. Return False if its agent did not respond."""
    lv = libvirt()
    try:
        domain.fsThaw()
    except lv.libvirtError as error:
        deaf = (_COMMAND_TIMEOUT, lv.VIR_ERR_AGENT_UNRESPONSIVE, lv.VIR_ERR_AGENT_UNSYNCED)
        return error.get_error_code() not in deaf
    return True
