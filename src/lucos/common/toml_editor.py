"""Edits a TOML text as plain data. Only the lines of the changed keys change.

tomlkit cannot do that: it regroups the tables of an array, and gives comments to the table above them.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from copy import deepcopy
from difflib import SequenceMatcher
from typing import Any

from lucos.common.texts import cleaned, parse_toml
from lucos.common.toml_items import Item, dotted, join_inline, split, written

Data = dict[str, Any]
_Copies = dict[int, Any]
"""The editable copy of each parsed table, by the table's id."""


class TomlEditor:
    """Change `data`, then read `text`. Raises `ValueError` if the text is not TOML.

    A table in an array keeps its comments while it remains the same dict object.
    """

    def __init__(self, text: str) -> None:
        self._text = cleaned(text, keep_crlf=True)
        self._before = parse_toml(self._text)
        self._copies: _Copies = {}
        self.data: Data = deepcopy(self._before, self._copies)

    @property
    def text(self) -> str:
        if self.data == self._before:
            return self._text
        if 2 * self._text.count("\r\n") > self._text.count("\n"):
            return _swap_line_ends(self._edited(_swap_line_ends(self._text)))
        return self._edited(self._text)

    def _edited(self, text: str) -> str:
        if text and not text.endswith("\n"):
            return self._edited(f"{text}\n").removesuffix("\n").removesuffix("\r")
        items = split(text)
        _Layout(items, self._before, self._copies).update(self._before, self.data)
        edited = "".join(item.as_lines() for item in items)
        parse_toml(edited)  # no caller may store a broken text
        return edited if text.startswith("\n") else edited.lstrip("\n")


def _swap_line_ends(text: str) -> str:
    """New lines end in LF. A swap before and after the edit gives them CRLF, and changes no other line."""
    return re.sub(r"\r?\n", lambda end: "\r\n" if end[0] == "\n" else "\n", text)


class _Layout:
    """Where the items of a document or inline table state its data. Tables are known by their ids."""

    def __init__(self, items: list[Item], root: Data, copies: _Copies, *, inline: bool = False) -> None:
        self._copies, self._inline = copies, inline
        self._pairs: dict[tuple[int, str], Item] = {}
        # With those of its subtables.
        self._items: dict[int, list[Item]] = defaultdict(list, {id(root): items})
        # The item that a table's new keys follow, and their dotted prefix.
        self._ends: dict[int, tuple[Item, list[str]]] = {id(root): (items[0], [])}
        self._elements_seen = Counter[int]()
        section = [root]
        for item in items[1:-1]:
            if item.is_header:
                tables = section = self._index_header(item, root)
            else:
                tables = section[:-1] + self._index_pair(item, section[-1])
            for table in tables[1:]:
                self._items[id(table)].append(item)

    def _index_header(self, item: Item, root: Data) -> list[Data]:
        tables, path = [root], item.path()
        for key in path:
            value = tables[-1][key]
            if isinstance(value, list):
                self._elements_seen[id(value)] += len(tables) == len(path)
                value = value[self._elements_seen[id(value)] - 1]
            tables.append(value)
        self._ends[id(tables[-1])] = item, []
        return tables

    def _index_pair(self, item: Item, section: Data) -> list[Data]:
        tables, path = [section], item.path()
        for key in path[:-1]:
            tables.append(tables[-1][key])
        self._ends |= {id(table): (item, path[:depth]) for depth, table in enumerate(tables)}
        self._pairs[id(tables[-1]), path[-1]] = item
        return tables

    def update(self, old: Data, new: Data, *path: str) -> None:
        added = {key: value for key, value in new.items() if key not in old}
        for key, had in old.items():
            value = new.get(key)
            if item := self._pairs.get((id(old), key)):
                text = item.body.removeprefix(item.key)
                item.body = item.key + _rewritten(text, had, value, self._copies) if key in new else ""
            elif isinstance(had, dict) and isinstance(value, dict) and (value or self._has_header(had)):
                self.update(had, value, *path, key)
            elif isinstance(had, list) and _is_tables(value):
                self._update_array(had, new[key], *path, key)
            else:
                for table in had if isinstance(had, list) else [had]:
                    self._remove(table)
                if key in new:
                    added[key] = value
        if added:
            self._add(old, added, *path)

    def _has_header(self, table: Data) -> bool:
        return id(table) in self._ends and not self._ends[id(table)][1]

    def _remove(self, table: Data) -> None:
        items = self._items[id(table)]
        is_section = items[0].is_header
        for item in items:
            if is_section:
                item.remove_with_comments()
            item.body = ""

    def _add(self, table: Data, added: Data, *path: str) -> None:
        last = self._items[id(table)][-1]
        if id(table) not in self._ends:  # only the headers of its subtables imply it
            last.tables += _sections(added, *path)
            return
        end, prefix = self._ends[id(table)]
        for key, value in added.items():
            if not (self._inline or prefix) and (_is_tables(value) or (isinstance(value, dict) and not path)):
                last.tables += _sections(value, *path, key)
            else:
                end.added.append(Item(end.indent, f"{dotted(*prefix, key)} = {written(value)}", tail="\n"))

    def _update_array(self, old: list[Data], new: list[Data], *path: str) -> None:
        """A table that is new, or out of order, follows its predecessor."""
        numbers = {id(self._copies[id(table)]): number for number, table in enumerate(old)}
        for gone in numbers.keys() - map(id, new):
            self._remove(old[numbers[gone]])
        start = end = Item()
        reached = -1
        for table in new:
            if (number := numbers.pop(id(table), None)) is None:
                text = _sections([table], *path)
            else:
                self.update(old[number], table, *path)
                if number > reached:
                    end, reached = self._items[id(old[number])][-1], number
                    continue
                text = "".join(item.take_lines() for item in self._items[id(old[number])])
            end.tables += text
        first = self._items[id(old[0])][0]
        first.lead = start.tables + first.lead


def _is_tables(value: object) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(each, dict) for each in value)


def _sections(value: Data | list[Data], *path: str) -> str:
    """A new table, or new tables of an array, with headers."""
    lines = []
    for table in value if isinstance(value, list) else [value]:
        lines.append(f"\n[{dotted(*path)}]\n" if table is value else f"\n[[{dotted(*path)}]]\n")
        lines += [f"{dotted(key)} = {written(it)}\n" for key, it in table.items() if not _is_tables(it)]
        lines += [_sections(it, *path, key) for key, it in table.items() if _is_tables(it)]
    return "".join(lines)


def _rewritten(text: str, old: Any, new: Any, copies: _Copies) -> str:
    """The text of the value `old`, changed to say `new`."""
    if old == new:
        return text
    if {type(old), type(new)} not in ({dict}, {list}):
        return written(new, like=text)
    items = split(text[1:-1])
    if isinstance(old, dict):
        _Layout(items, old, copies, inline=True).update(old, new)
    else:
        _update_elements(items, old, new, copies)
    return text[0] + join_inline(items) + text[-1]


def _update_elements(items: list[Item], old: list[Any], new: list[Any], copies: _Copies) -> None:
    had = [id(copies[id(it)]) if isinstance(it, dict) else repr(it) for it in old]
    wanted = [id(it) if isinstance(it, dict) else repr(it) for it in new]
    like = items[1].body
    for _, start, end, new_start, new_end in SequenceMatcher(None, had, wanted).get_opcodes():
        values = new[new_start:new_end]
        for item, value in zip(items[start + 1 : end + 1], old[start:end], strict=True):
            item.body = _rewritten(item.body, value, values.pop(0), copies) if values else ""
        items[end].added += [Item(body=written(value, like)) for value in values]
