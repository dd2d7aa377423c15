"""The chunks in which a replica may differ from its disk."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lucos.disks.mirrors.handover import pack, unpack

DIFFERS, SUSPECT = 1, 2
"""A chunk that differs is sent. One that is suspect is compared first."""
_PAGE = 4096
_FLAGS = bytes.maketrans(b"\2", b"\1")


class Bitmap:
    """A byte for each chunk, in pages that exist only while they mark something. Not for several threads."""

    def __init__(self, chunks: int) -> None:
        self._chunks = chunks
        self._pages: dict[int, bytearray] = {}
        self.count = 0

    def mark(self, first: int, end: int, how: int = DIFFERS) -> None:
        while first < end:
            number, begin = divmod(first, _PAGE)
            until = min(begin + end - first, _PAGE)
            page = self._page(number)
            self.count += page.count(0, begin, until)
            page[begin:until] = bytes((how,)) * (until - begin)
            first += until - begin

    def load(self, flags: bytes, how: int = DIFFERS) -> None:
        """Mark the chunks whose byte is 1."""
        for number, first in enumerate(range(0, len(flags), _PAGE)):
            if flags.find(1, first, first + _PAGE) >= 0:
                self._load_page(number, flags[first : first + _PAGE].ljust(_PAGE, b"\0"), how)

    def copy(self) -> Bitmap:
        other = Bitmap(self._chunks)
        other._pages, other.count = {number: page[:] for number, page in self._pages.items()}, self.count
        return other

    def saved(self) -> dict[int, bytes]:
        """Serialise for `restore`. The cost depends on the marked chunks, not on the disk's size."""
        return {number: pack(page) for number, page in self._pages.items()}

    def restore(self, saved: Mapping[int, bytes], how: int) -> None:
        for number, page in saved.items():
            self._load_page(number, unpack(page, _PAGE), how)

    def clear(self, chunk: int) -> None:
        number, at = divmod(chunk, _PAGE)
        if (page := self._pages.get(number)) and page[at]:
            page[at] = 0
            self.count -= 1
            if page.find(DIFFERS) < 0 and page.find(SUSPECT) < 0:
                del self._pages[number]

    def marked(self) -> Iterator[tuple[int, int]]:
        """The chunks in order, and how each is marked. They may be cleared meanwhile."""
        for number, page in sorted(self._pages.items()):
            yield from ((chunk, how) for chunk, how in enumerate(bytes(page), number * _PAGE) if how)

    def flags(self) -> bytes:
        """A byte for each chunk: 1 if it is marked."""
        empty = bytearray(_PAGE)
        pages = (self._pages.get(number, empty) for number in range(-(-self._chunks // _PAGE)))
        return b"".join(page.translate(_FLAGS) for page in pages)[: self._chunks]

    def _load_page(self, number: int, flags: bytes, how: int) -> None:
        page = self._page(number)
        fresh = int.from_bytes(flags) & ~int.from_bytes(page.translate(_FLAGS))
        page[:] = (int.from_bytes(page) | fresh * how).to_bytes(_PAGE)
        self.count += fresh.bit_count()

    def _page(self, number: int) -> bytearray:
        return self._pages.get(number) or self._pages.setdefault(number, bytearray(_PAGE))
