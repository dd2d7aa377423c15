"""A VE file as a client sends it to an agent."""

from __future__ import annotations

import msgspec
from msgspec.structs import force_setattr

from lucos.common.texts import cleaned


class VeFile(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A VE file, bundled with the files that it refers to. The agent reads no local files.

    `name`: the file name to show in errors.
    `files`: the text of each referenced file, keyed by its name as written in the VE file.
    `rules_for_all`: the file's rules apply to the VMs of all VEs.
    """

    text: str
    name: str = ""
    files: dict[str, str] = {}
    rules_for_all: bool = False

    def __post_init__(self) -> None:
        force_setattr(self, "text", cleaned(self.text, keep_crlf=True))
        force_setattr(self, "files", {name: cleaned(text) for name, text in self.files.items()})
