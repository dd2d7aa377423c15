"""One VM as each of the programs that `luc import` knows describes it."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

KINDS = ("ova", "ovf", "vmx", "xml", "conf")
MACS = ["00:50:56:0a:00:01", "00:50:56:0a:00:02"]


def foreign_vm(kind: str, folder: Path, system: Path) -> Path:
    """The description in a new folder. It has the raw disk `system`, and one that begins with "data"."""
    folder.mkdir()
    data = folder.with_name("data.raw")
    data.write_bytes(b"data".ljust(2**20, b"\0"))
    for name, raw in (("system.vmdk", system), ("data.vmdk", data)):
        subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "vmdk", raw, folder / name], check=True)
    shutil.copy(Path(__file__).with_name("machines") / f"web.{kind.replace('ova', 'ovf')}", folder)
    if kind == "ova":
        files = ["web.ovf", "data.vmdk", "system.vmdk"]
        subprocess.run(["tar", "--remove-files", "-cf", "web.ova", *files], cwd=folder, check=True)
    return folder / f"web.{kind}"
