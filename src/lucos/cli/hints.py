"""Hints for users who type the commands of other tools."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Mapping
from typing import Any

from lucos.common.typos import corrections

_MEANT = {
    "luc ps lists VMs, luc host ls hosts": "ls list status vm vms",
    "luc host ls lists hosts": "nodes hosts",
    "luc ve ls lists virtual environments": "ves",
    "luc image ls lists images": "images",
    "luc run FILE starts a new VE, luc resume one that is suspended, luc start one that was stopped": (
        "up create define new boot"
    ),
    "luc console VM talks to the guest": "attach",
    "luc reboot VM has its guest boot again": "restart",
    "luc forward PORT VM:PORT forwards a port": "port-forward tunnel proxy",
    "luc stop shuts VMs down, luc kill cuts their power": "shutdown shut halt poweroff down",
    "luc rm deletes VMs with their disks, luc kill only cuts their power": "destroy",
    "luc user role NAME ROLE changes a role, luc user ls shows the roles": "role roles permission acl",
    "luc operation ls lists operations, luc job ls batch jobs": "task tasks",
    "luc disk ls lists disks, luc pool ls pools, luc image ls images, "
    "luc backup target ls backup targets": "storage volume",
    "luc rm deletes VMs with their disks": "delete remove undefine",
    "luc set changes a VM, luc apply FILE updates a VE to match its file": "update edit change scale resize",
    "luc host power switches hosts off and on, luc power-saving does so automatically": "power wake",
    "luc energy shows each host's watts": "watts",
    "luc host bmc set stores a host's BMC": "bmc ipmi redfish",
    "luc device ls lists GPUs and other devices": "gpu gpus pci usb",
    "luc events shows what happened": "log logs history",
    "luc info NAME shows all that is known": "show describe inspect dominfo",
    "luc checkpoint create keeps the disks of VMs": "snapshot",
    "luc suspend saves the memory of a VE": "save sleep managedsave",
    "luc checkpoint restore takes a VE back to a checkpoint": "rollback revert",
    "luc host drain HOST moves all VMs away": "drain evacuate maintenance cordon",
    "luc host undrain HOST lets it take VMs again": "undrain uncordon",
    "luc --version prints it": "version",
    "luc --help lists the commands": "help",
}
_HINTS = {word: hint for hint, words in _MEANT.items() for word in words.split()}


def hint_for(word: str, commands: Iterable[str]) -> str:
    """What to type instead of a command that does not exist."""
    if word in _HINTS:
        return _HINTS[word]
    close = difflib.get_close_matches(word, commands, n=1, cutoff=0.75)
    return f"did you mean luc {close[0]}?" if close else "luc --help lists the commands"


def usage_message(error: Any) -> str:
    """Typer's message for a usage error. Of similar options it names only those that mean the same."""
    if similar := getattr(error, "possibilities", None):
        typed = getattr(error, "option_name", "")
        error.possibilities = corrections(typed, similar) or [it for it in similar if it.startswith(typed)]
    if hasattr(error.__cause__, "errors"):
        error.message = _invalid_value(error.__cause__.errors()[0], getattr(error.param, "opts", ()))
    return str(error.format_message())


def _invalid_value(found: Mapping[str, Any], options: Iterable[str]) -> str:
    """Pydantic, which validates for Typer, does not name the value."""
    value, limits = found["input"], found.get("ctx", {})
    if found["type"].startswith("int_"):
        return f"{value!r} is not a whole number"
    if found["type"].startswith("float_"):
        unit = " of seconds" if any("-timeout" in option for option in options) else ""
        return f"{value!r} is not a number{unit}"
    if "ge" in limits:
        return f"it must be at least {limits['ge']:.15g}, not {value}"
    if "le" in limits:
        return f"it must be at most {limits['le']:.15g}, not {value}"
    return str(found["msg"]).removeprefix("Value error, ")
