"""Reads CSV files from spreadsheets. Detects the separator, the header row and the number format."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.common.rows import SEPARATORS, TITLE_LINES_MAX, Rows, check_widths, filled, first_row
from lucos.common.texts import read_text
from lucos.common.units import UNITS, factor_to, unit_hint, without_unit

TABLE_BYTES_MAX = 512 * 1024 * 1024
TOTALS = ("total", "totals", "sum")
"""Labels that mark a table's last row as a totals row."""
# A title in quotes may be wrapped.
_HEADER_LINES_MAX = 20
_SHOWN = 60

# 0,5 and 12,25 have a decimal comma; 1,500 may be a thousand and a half.
_CLEAR = r"(?:0{0}\d+|\d+{0}(?:\d\d?|\d{{4,}})|\d{{1,3}}(?:{1}\d{{3}})+{0}\d+)"
_GROUPS = {mark: re.compile(rf"[-+]?\d{{1,3}}(?:{re.escape(mark)}\d{{3}})+") for mark in ",."}

# Spaces as thousands separators, as in French.
_SPACES = re.compile(r"(?<=\d)[\u00a0\u202f](?=\d{3}(?!\d))")


class Sheet(str):
    """CSV text made from a workbook. Its cells cannot have slipped, so its rows may have any length."""

    __slots__ = ()


class Table(NamedTuple):
    """A parsed table. `rows` yields the line number and the requested cells of each non-empty row.

    `titles` are the headers of the requested columns, and `others` those of the remaining columns.
    """

    text: str
    rows: Iterator[tuple[int, list[str]]]
    lines_above: int
    numbers: Numbers
    titles: list[str]
    others: list[str]


class Numbers:
    """Numbers with a decimal point or a decimal comma, whichever the whole table has."""

    def __init__(self, text: str, separator: str) -> None:
        commas = _example(text, separator, ",")
        # In a comma-separated file, a number with a decimal comma is quoted.
        points = _example(text, separator, ".") if separator != "," or '"' in text else ""
        if commas and points:
            raise ValueError(f"it has decimal points and decimal commas: {points} and {commas}")
        self._mark = "," if commas else "." if points else ""
        # Comma-separated files default to decimal points. Semicolon-separated files may use either mark.
        self._points = bool(points) or (separator == "," and not commas)

    def read(self, text: str) -> float:
        """Parse a number. Raises `ValueError` with the reason."""
        plain = text if self._points and "," not in text else self._plain(text)
        try:
            return float(plain if plain.isascii() else _SPACES.sub("", plain).replace("\u2212", "-"))
        except ValueError:
            raise ValueError(f"{text!r} is not a number" if text else "the cell is empty") from None

    def _plain(self, text: str) -> str:
        """Convert a number to Python's notation."""
        if not self._mark:
            for mark in ",.":
                if _GROUPS[mark].fullmatch(text):
                    both = f"{text.replace(mark, '.', 1)} or {text.replace(mark, '')}"
                    raise ValueError(f"{text} may be {both}: write it without a separator of thousands")
            return text
        whole, point, rest = text.partition(self._mark)
        other = "," if self._mark == "." else "."
        whole = whole.replace(other, "") if _GROUPS[other].fullmatch(whole) else whole
        return f"{whole}{point and '.'}{rest}"


def _example(text: str, separator: str, mark: str) -> str:
    """A number in the table that unambiguously uses `mark` as its decimal mark, or ""."""
    edge = '"' if mark == separator else f'["\n{re.escape(separator)}]'
    clear = _CLEAR.format(re.escape(mark), re.escape("," if mark == "." else "."))
    found = re.search(rf"{edge} *[-+]?({clear}) *%? *(?={edge}|\Z)", text)
    return found[1] if found else ""


def read_table(
    path: Path,
    wanted: Sequence[str],
    optional: Sequence[str] = (),
    meant: Callable[[str], str] = lambda name: name,
) -> Table:
    """Read the `wanted` and `optional` columns of a table, in any order and letter case.

    Other columns are ignored. `meant` maps a lower-case header to its canonical column name.
    """
    return table_in(read_text(path, TABLE_BYTES_MAX, table=True), path, wanted, optional, meant)


def table_in(
    text: str,
    path: Path,
    wanted: Sequence[str],
    optional: Sequence[str] = (),
    meant: Callable[[str], str] = lambda name: name,
    *,
    whole_numbers: bool = False,
) -> Table:
    """As `read_table`, for the text of that file. With `whole_numbers`, no decimal mark is looked for."""
    lacking, closest = list(wanted), list[str]()
    head = list(islice(_lines(text), TITLE_LINES_MAX + _HEADER_LINES_MAX))
    columns = (*wanted, *optional)
    for number in range(min(len(head), TITLE_LINES_MAX)):
        for separator in SEPARATORS:
            cells, spanned = first_row(head[number : number + _HEADER_LINES_MAX], separator)
            titles = [" ".join(cell.split()) for cell in cells]
            matches = _matches(columns, [meant(_name(title)) for title in titles])
            missing = [name for name, found in zip(wanted, matches, strict=False) if not found]
            if len(missing) < len(lacking):
                lacking, closest = missing, titles
            if not missing:
                break
        else:
            continue
        for name, found in zip(columns, matches, strict=True):
            if len(found) > 1:
                hint = f"rename or remove column {found[0] + 1} or {found[1] + 1}"
                raise InputError(f"two columns are named {name}", file=str(path), line=number + 1, hint=hint)
        try:
            numbers = Numbers("" if whole_numbers else text, separator)
        except ValueError as error:
            raise InputError(str(error), file=str(path), hint="write all numbers in one way") from None
        places = [found[0] if found else -1 for found in matches]
        above = number - (text[:4].lower() == "sep=")  # Excel's separator declaration
        others = [title for place, title in enumerate(titles) if title and place not in places]
        rows = _rows(
            text, separator, number + spanned, list(map(str.strip, cells)), places, len(wanted), path
        )
        return Table(text, rows, above, numbers, [titles[n] if n >= 0 else "" for n in places], others)
    first = next((line.strip() for line in islice(_lines(text), TITLE_LINES_MAX) if line.strip()), "")
    shown = first[:_SHOWN] + ("…" if len(first) > _SHOWN else "")
    hint = f"name the columns {', '.join(wanted)} in a line above them, separated by commas or semicolons"
    if len(lacking) < len(wanted):
        hint = f"no column is named {' or '.join(lacking)}: rename or add it; columns may be in any order"
        hint += f"; there are {listed([title[:_SHOWN] for title in closest if title])}"
    else:
        closest = max((first_row([first], separator)[0] for separator in SEPARATORS), key=len)
    spare = [title for title in closest if not any(_matches(columns, [meant(_name(title))]))]
    hint = "; ".join([hint, *conversions(lacking, spare)])
    words = f"the first line is not {','.join(wanted)}" + (f", but {shown!r}" if shown else "")
    raise InputError(words, file=str(path), line=1, hint=hint)


def conversions(columns: Sequence[str], titles: Sequence[str]) -> list[str]:
    """What to do to the values under `titles`, before one of these is renamed to one of `columns`."""
    found = []
    for column in columns:
        alike = [title for title in titles if _words(title)[:1] == _words(without_unit(column))[:1]]
        steps = [step for title in alike or titles if (step := _conversion(column, title))]
        if steps:
            found += steps[:3]
        elif unit := unit_hint(column, None).partition(",")[0]:
            found.append(f"{unit}: convert values that have another unit")
        else:
            found += [
                f"{title[:_SHOWN]} has a unit: convert its values to the unit of {column}"
                for title in alike[:3]
                if _words(title)[-1] in UNITS or title.endswith((")", "]"))
            ]
    return found


def _words(title: str) -> list[str]:
    return _with_unit(_name(title)).split("_")


def _conversion(column: str, title: str) -> str:
    """Empty unless the title ends in a unit of the column's dimension."""
    if (factor := factor_to(column, _words(title)[-1])) is None:
        return ""
    step = (
        f"multiply its values by {factor:.10g}" if factor > 1 else f"divide its values by {1 / factor:.10g}"
    )
    return f"to use {title[:_SHOWN]} as {column}, {'keep its values' if factor == 1 else step}"


def _lines(text: str) -> Iterator[str]:
    start = 0
    while start < len(text):
        end = text.find("\n", start) + 1 or len(text)
        yield text[start:end]
        start = end


def _name(title: str) -> str:
    return re.sub(r"[\s-]+", "_", normalize("NFC", title).strip()).lower()


def _with_unit(name: str) -> str:
    """`cpu_pct` for `cpu_(%)` and for `cpu_pct_[%]`. A unit is never dropped, as it may be another one."""
    words = re.findall(r"[^_()\[\]]+", normalize("NFKC", name).replace("%", "_pct"))
    return "_".join(words[:-1] if words[-2:-1] == words[-1:] else words)


def _matches(columns: Sequence[str], names: Sequence[str]) -> list[list[int]]:
    """The places of each column among a header's `names`."""
    loose = [_with_unit(name) for name in names]
    return [
        [place for place, name in enumerate(names) if name == column]
        or [place for place, name in enumerate(loose) if name and name == plain]
        for column, plain in ((_name(column), _with_unit(_name(column))) for column in columns)
    ]


def _rows(
    text: str, separator: str, above: int, titles: list[str], places: Sequence[int], wanted: int, path: Path
) -> Iterator[tuple[int, list[str]]]:
    def split() -> Rows:
        return Rows(islice(_lines(text), above, None), separator, str(path), above)

    checked, length, columns = isinstance(text, Sheet), len(titles), filled(titles)
    for row in (rows := split()):
        if not checked and (len(row) != length or (columns < length and filled(row) > columns)):
            check_widths(split, titles, max(places[:wanted], default=-1) + 1, max(places, default=-1) + 1)
            checked = True
        # Files that were joined repeat the header.
        if row[0].strip() not in titles or [cell.strip() for cell in row] != titles:
            yield rows.line, [row[place].strip() if 0 <= place < len(row) else "" for place in places]
