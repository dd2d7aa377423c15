"""Valid names of VEs and VMs. Names are stored as typed, and compared without letter case.

A VM's full name is `VE.NAME`, so only NAME may contain dots.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Annotated

from msgspec import Meta

NAME_MAX = 63
VE_NAME_RULE = "1 to 63 letters of A-Z, digits, - and _, beginning with a letter or digit"
VM_NAME_RULE = "1 to 63 letters of A-Z, digits, -, _ and single points, beginning with a letter or digit"
_VE = r"^[A-Za-z0-9][A-Za-z0-9_-]{0,62}\Z"
_VM = r"^(?=.{1,63}\Z)[A-Za-z0-9][A-Za-z0-9_-]*(\.[A-Za-z0-9_-]+)*\Z"
VeName = Annotated[str, Meta(pattern=_VE, description=VE_NAME_RULE, examples=["shop"])]
VmName = Annotated[str, Meta(pattern=_VM, description=VM_NAME_RULE, examples=["web"])]


def is_ve_name(name: str) -> bool:
    return re.match(_VE, name) is not None


def host_name(vm: str) -> str:
    """The guest's host name. DNS ignores letter case, and allows neither _ nor dots in a label."""
    return re.sub("[._]", "-", vm.lower())


def matches(vm: str, pattern: str) -> bool:
    return fnmatchcase(vm, pattern) or fnmatchcase(vm.partition(".")[2], pattern)


def spelled(name: str, known: Iterable[str]) -> str:
    """The case-insensitive match for `name` in `known`; "" if there is none, or more than one."""
    found = {each for each in known if each.lower() == name.lower()}
    return found.pop() if len(found) == 1 else ""
