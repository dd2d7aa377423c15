"""Splits valid TOML into items without losing a character, joins them again, and writes new values."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from lucos.common.texts import parse_toml

_QUOTED = r"""'[^'\n]*+'|"(?:[^"\\\n]|\\.)*+\""""
_TOKEN = re.compile(
    rf"""'{{3}}.*?'{{3,5}}|"{{3}}(?:[^\\]|\\.)*?"{{3,5}}|{_QUOTED}|#[^\n]*|\w+|\s+|.""", re.DOTALL
)
_KEY = re.compile(rf"""(?:{_QUOTED}|[^='"])++=[ \t]*""")
_SPACE = re.compile(r"(?:\s|#.*)*+")
_END = re.compile(r"[ \t]*+(?:[,#\r\n]|\Z)")
_COMMA = re.compile(rf"{_SPACE.pattern},")
_REST_OF_LINE = re.compile(r"[ \t\r]*+(?:#.*)?\n")
_BELOW = re.compile(r"(?:[ \t]*+#.*\n)++(?=[ \t\r]*\n|\Z)")


@dataclass(eq=False)
class Item:
    """A header, a key with its value, or an element of an array. A removed item has no `body`.

    `lead`: the comments and white space before it. `tail`: the rest of its line, if no item follows there.
    `below`: the comments between it and a blank line. `added`, `tables`: new items and tables that follow it.
    """

    lead: str = ""
    body: str = ""
    comma: str = ""
    tail: str = ""
    below: str = ""
    added: list[Item] = field(default_factory=list)
    tables: str = ""

    @property
    def indent(self) -> str:
        return self.lead.rpartition("\n")[2]

    @property
    def key(self) -> str:
        """All that precedes the value."""
        return _match(_KEY, self.body, 0)

    @property
    def is_header(self) -> bool:
        return self.body.startswith("[")

    def path(self) -> list[str]:
        """The parts of the dotted key or header."""
        data: Any = parse_toml(self.body if self.is_header else f"{self.key}0")
        path = []
        while data and isinstance(data, dict):
            key, data = data.popitem()
            path.append(key)
        return path

    def as_lines(self) -> str:
        own = self.lead + self.body + self.tail if self.body else self.lead.removesuffix(self.indent)
        return own + "".join(item.as_lines() for item in self.added) + self.below + self.tables

    def remove_with_comments(self) -> None:
        """Comments that a blank line separates from a header are not about its table."""
        above = self.lead.split("\n")[:-1] if self.is_header else []
        while above and above[-1].strip():
            above.pop()
        while above and not above[-1].strip():
            above.pop()
        self.lead = "".join(f"{line}\n" for line in above)
        self.body = self.below = ""

    def take_lines(self) -> str:
        lines, self.added = self.as_lines(), []
        self.lead = self.body = self.below = self.tables = ""
        return lines


def split(text: str) -> list[Item]:
    """The items of a document, or between a pair of brackets. The first and the last have no body."""
    # A comment in the first line is about the whole, as the mark of a rollout is.
    items = [Item(below=_match(_REST_OF_LINE, text, 0))]
    position = len(items[0].below)
    while True:
        parts = [_match(_SPACE, text, position)]
        start = position + len(parts[0])
        if start == len(text):
            return [*items, Item(below=parts[0])]
        position = _end_of_body(text, start)
        parts.append(text[start:position])
        for pattern in (_COMMA, _REST_OF_LINE, _BELOW):
            parts.append(_match(pattern, text, position))
            position += len(parts[-1])
        lead, body, comma, tail, below = parts
        items.append(Item(lead, body, comma, tail, below))


def _match(pattern: re.Pattern[str], text: str, position: int) -> str:
    return found[0] if (found := pattern.match(text, position)) else ""


def _end_of_body(text: str, position: int) -> int:
    depth = 0
    while depth or not _END.match(text, position):
        token = _match(_TOKEN, text, position)
        depth += (token in ("[", "{")) - (token in ("]", "}"))
        position += len(token)
    return position


def join_inline(items: list[Item]) -> str:
    """The text between a pair of brackets. Added items get the layout of the others."""
    opening, *old, closing = items
    for anchor in (opening, *old):
        for new in anchor.added:
            starts_line = opening.below if anchor is opening else anchor.tail
            new.lead, new.tail = (old[0].indent if old else "  ", "\n") if starts_line else (" ", "")
    row = [*opening.added, *(each for item in old for each in (item, *item.added))]
    last = next((item for item in reversed(row) if item.body), None)
    text, vacant = opening.below, None
    if opening.added and not opening.below:
        vacant = old[0].lead if old else ""
        for first in old[:1]:
            first.lead = " "
    for item in row:
        lead, vacant = item.lead if vacant is None else vacant, None
        if item.body:
            has_comma = item is not last or (old and old[-1].comma)
            comma = (item.comma or ",") if has_comma else item.comma[:-1]
            text += lead + item.body + comma + item.tail + item.below
        elif item.tail:
            text = (text + lead).rstrip(" \t")
            text += ("" if text.endswith("\n") else item.tail) + item.below
        else:
            vacant = lead
    return text + (vacant or "").rstrip(" \t") + closing.below


def dotted(*path: str) -> str:
    return ".".join(key if re.fullmatch(r"[\w-]+", key, re.ASCII) else _escaped(key) for key in path)


def written(value: Any, like: str = "") -> str:
    """The value as TOML, if possible with the quotes or digit separators of the TOML value `like`."""
    if isinstance(value, dict):
        pairs = ", ".join(f"{dotted(key)} = {written(each)}" for key, each in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(written, value))}]"
    if isinstance(value, str):
        return _quoted(value, like)
    return f"{value:_}" if type(value) is int and re.match(r"\d+_", like) else str(value).lower()


def _quoted(value: str, like: str) -> str:
    if "\n" in value and "\n" not in like:
        like = ""
    openings: list[str] = re.findall(r"""\A(?:(?:'{3}|"{3})(?:\r?\n)?|')""", like)
    for opening in (*openings, "'''\n") if "\n" in value else openings:
        for content in (value, value.replace("\\", "\\\\")):
            text = opening + content + opening.strip()
            with suppress(ValueError):
                if parse_toml(f"value = {text}") == {"value": value}:
                    return text
    return _escaped(value)


def _escaped(value: str) -> str:
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
