"""What a reader of the manual does: saves the files that a page prints, and types commands."""

import subprocess
from pathlib import Path

from house import documents
from lucos.lab.processes import PATIENCE_S


def save(page, kind, containing, name):
    """Save as `name` the one fenced block of docs/`page` that is of this kind and has this text."""
    (text,) = (
        block.text
        for block in documents.blocks(kind)
        if block.place.startswith(f"docs/{page}:") and containing in block.text
    )
    Path(name).write_text(text)


def sh(line, status=0):
    """What a shell prints for this line, errors included."""
    done = subprocess.run(
        ["bash", "-c", line],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=5 * PATIENCE_S,
        check=False,
    )
    print(f"# {line}\n{done.stdout}", end="")
    assert done.returncode == status, done.stdout
    return done.stdout
