"""What a test makes in the shared lab."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from page_lab import PageLab

from lucos.api import requests
from lucos.api.diskstream import export_image
from lucos.common.errors import UnknownObject


@contextmanager
def own_name(lab: PageLab, word: str) -> Iterator[str]:
    """A name whose VE and images are removed afterwards. It is unique, as labs share their images."""
    name = f"{word}-{lab.name}"
    try:
        yield name
    finally:
        with suppress(UnknownObject):
            lab.call(requests.Kill(name))
            lab.call(requests.Delete(name))
        for disk in lab.call(requests.Disks(set_aside=True)):
            if disk.name.startswith(name):
                lab.call(requests.Discard(disk.id))
        for image in lab.call(requests.Images()).images:
            if image.name.startswith(name):
                lab.call(requests.DeleteImage(image.name))


def export(lab: PageLab, image: str, path: Path) -> Path:
    with export_image(lab.root, requests.ExportImage(image)) as (version, disk), path.open("wb") as file:
        file.truncate(version.size_bytes)
        for offset, size_bytes in disk.extents():
            disk.read_into(offset, data := memoryview(bytearray(size_bytes)))
            file.seek(offset)
            file.write(data)
    return path
