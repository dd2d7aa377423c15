"""Edits a TOML text as plain data, and keeps its comments."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from typing import Any

from lucos.common.texts import cleaned, parse_toml

Data = dict[str, Any]
_HEADER = re.compile(r"""[ \t]*\[\[?[\w .'"-]+\]\]?[ \t]*(#.*)?""")
_MARK = " #\ue000"


class TomlEditor:
    """Change `data`, then read `text`. Raises `ValueError` if the text is not TOML.

    A table in an array keeps its comments while it remains the same dict object.
    """

    def __init__(self, text: str) -> None:
        self._text = cleaned(text)
        self._before = parse_toml(self._text)
        self._copies: dict[int, Any] = {}
        self.data: Data = deepcopy(self._before, self._copies)

    @property
    def text(self) -> str:
        if self.data == self._before:
            return self._text
        import tomlkit  # here, as most commands edit nothing

        with suppress(tomlkit.exceptions.TOMLKitError, ValueError, LookupError):
            marked, above = _lift_comments(self._text)
            document = tomlkit.parse(marked)
            self._update(document, self._before, self.data)
            text = "\n".join(_lower_comments(tomlkit.dumps(document), above)).strip("\n") + "\n"
            if parse_toml(text) == self.data:
                return text
        # tomlkit mishandles some layouts. The data matters more than the position of the comments.
        comments = re.findall(r"(?:^|[ \t])(#.*)", self._text, re.MULTILINE)
        return "".join(f"{comment}\n" for comment in comments) + tomlkit.dumps(self.data)

    def _update(self, table: Any, old: Data, new: Data) -> None:
        for key in old.keys() - new.keys():
            del table[key]
        for key, value in new.items():
            if (had := old.get(key)) == value:
                continue
            if isinstance(had, dict) and isinstance(value, dict):
                self._update(table[key], had, value)
            elif isinstance(had, list) and isinstance(value, list) and value:
                self._update_array(table[key], had, value)
            else:
                table[key] = _readable(value)

    def _update_array(self, array: Any, old: list[Any], new: list[Any]) -> None:
        def is_same(had: Any, item: Any) -> bool:
            return self._copies[id(had)] is item if isinstance(had, dict) else bool(had == item)

        left = old.copy()
        for index, item in enumerate(new):
            skipped = next((n for n, had in enumerate(left) if is_same(had, item)), None)
            if skipped is None:
                array.insert(index, item)
                continue
            for _ in range(skipped):
                del array[index]
            if isinstance(item, dict):
                self._update(array[index], left[skipped], item)
            del left[: skipped + 1]
        for _ in left:
            del array[len(new)]


def _readable(value: Any) -> Any:
    """Write the lines of a script as lines."""
    from tomlkit.items import String, StringType, Trivia

    if isinstance(value, dict):
        return {key: _readable(each) for key, each in value.items()}
    lines = value.split("\n") if isinstance(value, str) and "'''" not in value else []
    if lines[1:] and all(line.isprintable() and not _HEADER.fullmatch(line) for line in lines):
        return String(StringType.MLL, value, f"\n{value}", Trivia())
    return value


def _lift_comments(text: str) -> tuple[str, list[list[str]]]:
    """Take out the comments above each header: tomlkit would attach them to the previous table."""
    lines: list[str] = []
    above: list[list[str]] = []
    for line in text.removesuffix("\n").split("\n"):
        if _HEADER.fullmatch(line):
            start = len(lines)
            while start and lines[start - 1].lstrip()[:1] in ("", "#") and not _ends_text(lines[start - 1]):
                start -= 1
            line += f"{_MARK}{len(above)}"
            above.append(lines[start:])
            del lines[start:]
        lines.append(line)
    return "\n".join(lines) + "\n", above


def _ends_text(line: str) -> bool:
    return '"""' in line or "'''" in line


def _lower_comments(text: str, above: list[list[str]]) -> Iterator[str]:
    blank: list[str] = []
    for marked in text.split("\n"):
        line, _, number = marked.partition(_MARK)
        if not line:
            blank.append(line)
            continue
        yield from above[int(number)] if number else [""] if _HEADER.fullmatch(line) else blank
        yield line
        blank = []
