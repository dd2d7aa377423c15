"""An edit of a TOML text changes only the lines of its keys, in any layout."""

import re
import tomllib
from copy import deepcopy
from random import Random

import pytest

from lucos.common.toml_editor import TomlEditor

VALUES = [
    "0x10",
    "1e3",
    "'a # b'",
    r'"\"[x]\\"',
    "'''\n[[vm]]\n\n# it's''''",
    '"""a\\\n  b"""""',
    "[]",
    "[ # none\n]",
    "[1,2 , 3,]",
    "[\n  # first\n  'a',  # one\n  'b', 'c' # two\n  # last\n]",
    "[ 1 # one\n, 2\n]",
    "{}",
    "{a.b=1, c = [{ d = 2 }, {}], a.e = '}' }",
]
NEW = [
    7,
    0.5,
    "it's",
    "a\n'''\\\n",
    "\nb\r\n\x7f",
    "c\n",
    [],
    ["x"],
    {},
    {"y z": {"z": 3}},
    [{"n": [{"m": 2}]}],
]


def document(random):
    """Its pieces. Each key has the number of its piece."""
    pieces = ["# top\n", "k1 = 1\n"]
    headers = ["[ve]", "[ 'a.b' . c ]", "[ve.x.y]", *["[[vm]]", "[[disk]] # data", "  [[vm.card]]"] * 2]
    for header in ["", "[[vm]]", *random.sample(headers, 6)]:
        pieces.append(random.choice(["", "\n", "# above\n", "# below\n\n\n# above\n"]) + header + "\n")
        for _ in range(random.randrange(3)):
            pieces.append(random.choice(["", "\n", "  # why\n"]))
            key = random.choice(["k{} = ", '\t"k{}"=', "limits . k{}   = "]).format(len(pieces))
            pieces.append(key + random.choice(VALUES) + random.choice(["\n", "  \n", "  # beside\n"]))
    ends = random.choice([["\n"], ["\r\n"], ["\n", "\r\n"]])
    return [piece.replace("\n", random.choice(ends)) for piece in [*pieces, "# end"]]


def containers(value):
    if isinstance(value, dict | list):
        yield value
        for each in value.values() if isinstance(value, dict) else value:
            yield from containers(each)


def test_an_edit_changes_only_the_lines_of_its_key():
    for random in map(Random, range(100)):
        pieces = document(random)
        editor = TomlEditor("".join(pieces))
        tables = [it for it in containers(editor.data) if isinstance(it, dict)]
        table, key = random.choice([(it, key) for it in tables for key in it if key[0] == "k"])
        number = int(key[1:])
        before, own, after = "".join(pieces[:number]), pieces[number], "".join(pieces[number + 1 :])
        had, table[key] = table[key], random.choice(NEW)
        assert editor.text.startswith(before + own[: own.index("=")])
        assert editor.text.endswith(re.search(r" *(# beside)?\r?\n\Z", own)[0] + after)
        table |= {key: had, "added": 1}
        assert re.sub(r".*added = 1\r?\n", "", editor.text) == before + own + after
        del table[key], table["added"]
        assert editor.text == before + after or not table


def test_the_text_says_the_data_after_any_edits():
    for random in map(Random, range(300)):
        editor = TomlEditor("".join(document(random)))
        for _ in range(random.randrange(1, 12)):
            target, value = random.choice([*containers(editor.data)]), deepcopy(random.choice(NEW))
            keys = [*target] if isinstance(target, dict) else range(len(target))
            if keys and random.random() < 0.4:
                del target[random.choice(keys)]
            elif isinstance(target, dict):
                target[random.choice([*keys, "new", "né"])] = value
            elif random.random() < 0.3:
                random.shuffle(target)
            else:
                target.insert(random.randint(0, len(target)), random.choice([value, {"name": value}]))
        assert tomllib.loads(editor.text) == editor.data


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("['a', 'b']", "['b', 'c']"),
        ("[1]", "[0, 1]"),
        ("{ a = 1, b = 2 }", "{ b = 2 }"),
        ("[\n    1  # one\n]", "[\n    1,  # one\n    2\n]"),
        ("[\n  1,  # one\n  2,  # two\n]", "[\n  2,  # two\n]"),
        ('"""\na\n"""', '"""\na\nb\n"""'),
    ],
)
def test_a_value_keeps_its_layout(old, new):
    editor = TomlEditor(f"key = {old}")
    editor.data |= tomllib.loads(f"key = {new}")
    assert editor.text == f"key = {new}"


def test_a_removed_table_takes_only_its_own_comments():
    editor = TomlEditor("# file\n[a]\n[b]\n\n# chapter\n\n# of c\n[c]\nx = 1\n# x = 2\n\n# of d\n[d]\n")
    del editor.data["a"], editor.data["c"]
    assert editor.text == "# file\n[b]\n\n# chapter\n\n# of d\n[d]\n"
