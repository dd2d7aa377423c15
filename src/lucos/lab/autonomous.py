"""The autonomous sites of a lab. Each starts as a separate cluster, and then joins the cluster of h1."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.web import TOKEN_PREFIX
from lucos.common.atomic_files import write_durably
from lucos.common.errors import UnknownObject
from lucos.images.formats.reader import open_disks
from lucos.images.formats.writer import export_disk
from lucos.lab.host import STORE
from lucos.lab.processes import PATIENCE_S
from lucos.lab.record import Host, LabRecord
from lucos.storage.library import Library


def copy_mini(host: Host) -> None:
    """Copy the machine's image `mini`, if there is one, to the image store of the host's site."""
    with closing(Library(STORE.parent)) as machine, closing(Library(host.cell_dir)) as site:
        try:
            about, note = machine.catalogue.get("mini").about, machine.catalogue.resolve("mini").version.note
        except UnknownObject:
            return
        with TemporaryDirectory(dir=host.cell_dir) as folder:
            disk = Path(folder) / "mini.raw"
            export_disk(machine.open("mini"), disk, progress=lambda *_: None)
            site.put("mini", open_disks(disk)[0], note=note, about=about)


def join_site(record: LabRecord, host: Host, say: Callable[[str], None]) -> None:
    """Join the host's site, as `luc cluster join --autonomous` does."""
    first = record.hosts[0]
    invitation = Client(str(first.agent_socket)).call(requests.Invite(), answer_timeout_s=PATIENCE_S)
    join = requests.SiteJoin(first.address, invitation.token)
    output = Client(str(host.agent_socket)).call(join, answer_timeout_s=PATIENCE_S)
    token_file = first.cell_dir / "admin-token"
    if token := re.search(rf"{TOKEN_PREFIX}\w+", "\n".join(output)):  # only the first join has one
        write_durably(token_file, token[0].encode())
    say(f"{host.site} is autonomous; the token for luc site login is in {token_file}")
