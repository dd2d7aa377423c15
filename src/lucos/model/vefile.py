"""A VE file as a client sends it to an agent."""

from __future__ import annotations

import msgspec
from msgspec.structs import force_setattr

from lucos.common.texts import cleaned


class VeFile(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A VE file, with all that it needs. The agent opens no file for it.

    `name`: what errors call the file.
    `files`: the text of each file that it names, by the name as it is written there.
    `rules_for_all`: its rules bind the VMs of all VEs.
    """

    text: str
    name: str = ""
    files: dict[str, str] = {}
    rules_for_all: bool = False

    def __post_init__(self) -> None:
        force_setattr(self, "text", cleaned(self.text))
        force_setattr(self, "files", {name: cleaned(text) for name, text in self.files.items()})
