"""Reads XML and remembers what was read, so that all the rest can be listed."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from xml.etree.ElementTree import Element

from lucos.images.formats.ovf import attribute, child, kind_of

_TEXT, _ALL = "#text", "#all"


class Reading:
    def __init__(self, root: Element) -> None:
        self._root = root
        self._parents = {each: parent for parent in root.iter() for each in parent}
        self._read: dict[Element, set[str]] = {}

    def attribute(self, element: Element | None, name: str) -> str:
        self._note(element, name)
        return attribute(element, name)

    def at(self, element: Element | None, path: str, name: str) -> str:
        """An attribute of the first element on the path."""
        return self.attribute(None if element is None else element.find(path), name)

    def text(self, element: Element | None) -> str:
        self._note(element, _TEXT)
        return "" if element is None else (element.text or "").strip()

    def field(self, element: Element | None, name: str) -> str:
        """The text of a child, whatever its namespace."""
        return self.text(child(element, name))

    def known(self, *elements: Element | None) -> None:
        """Mark the text of these elements as read, because other code reads it."""
        for element in elements:
            self._note(element, _TEXT)

    def has(self, element: Element | None) -> bool:
        """Whether the element exists. Its attributes and children are not marked as read."""
        self._note(element, "")
        return element is not None

    def whole(self, *elements: Element | None) -> None:
        """Mark these subtrees as read: a note reports them, or the VM has them unchanged."""
        for element in elements:
            self._note(element, _ALL)

    def unread(self, label: Callable[[Element], str] = kind_of, captions: Container[str] = ()) -> list[str]:
        """The paths of all unread settings. Elements and attributes named in `captions` are ignored."""

        def below(element: Element, path: tuple[str, ...]) -> Iterator[str]:
            if (read := self._read.get(element)) is None:
                yield ".".join(path) or kind_of(element)
            elif _ALL not in read:
                names = (name.rpartition("}")[2] for name, value in element.items() if value)
                yield from (".".join((*path, n)) for n in names if n not in read and n not in captions)
                if _TEXT not in read and (element.text or "").strip():
                    yield ".".join(path) or kind_of(element)
                for each in element:
                    if kind_of(each) not in captions:
                        yield from below(each, (*path, name) if (name := label(each)) else path)

        return list(below(self._root, ()))

    def _note(self, element: Element | None, what: str) -> None:
        while element is not None:
            known = element in self._read
            self._read.setdefault(element, set()).add(what)
            element, what = None if known else self._parents.get(element), ""
