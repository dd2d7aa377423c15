"""`luc fmt`: formats Plasma scripts."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import Annotated

import typer

from lucos.cli.signatures import command
from lucos.common.errors import InputError, LucError
from lucos.common.plain import one_line, plain
from lucos.common.texts import read_text

app = typer.Typer()


@command(app, "luc fmt web.luc rules.plasma", "luc fmt --check *.luc")
def fmt(
    files: Annotated[list[Path], "Plasma scripts, or .luc files for the script in them."],
    check: Annotated[bool, "Write nothing; fail if a file would change."] = False,
    diff: Annotated[bool, "Write nothing; print what would change."] = False,
) -> None:
    """Format Plasma scripts. Meaning and comments stay."""
    changed, faults = 0, []
    for path in files:
        try:
            before, after = _laid_out(path)
        except InputError as error:
            faults.append(error)
            continue
        if before == after:
            continue
        changed += 1
        if diff:
            lines = (before.splitlines(), after.splitlines())
            changes = difflib.unified_diff(*lines, str(path), f"{path} (formatted)", lineterm="")
            print(*map(plain, changes), sep="\n")
        elif check:
            print(f"would format {one_line(str(path))}")
        else:
            path.write_text(after, encoding="utf-8", newline="")
            print(f"formatted {one_line(str(path))}")
    if faults:
        raise InputError("\n".join(error.message for error in faults))
    if check and changed:
        raise LucError(f"{changed} of {len(files)} files are not formatted", hint="luc fmt FILE... does it")


def _laid_out(path: Path) -> tuple[str, str]:
    """The text of a file before and after formatting."""
    from lucos.plasma import format_script, read_source

    if path.suffix.lower() != ".luc":
        source = read_source(path)
        return source.text, format_script(source)
    from lucos.environments.vefile.reader import format_ve

    text = read_text(path, keep_crlf=True)
    return text, format_ve(text, file=str(path))
