"""The join line, the site of a host, and exports through an agent."""

import socket
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
from test_site_recovery import story  # noqa: F401

from lucos.agent.host_site import set_site
from lucos.api import requests
from lucos.api.answers import Invitation
from lucos.api.backups import TargetAccess
from lucos.backups.control.file_session import _serve_chunks
from lucos.backups.files import Chunks
from lucos.cli.commands.storage.backup_chunks import BATCH_CHUNKS, RemoteDisk
from lucos.cluster.disk_service import open_images
from lucos.common.errors import LucError, OperationFailed, Refused
from lucos.common.jsonlines import LineReader
from lucos.control.config import dump_config, load_config
from lucos.environments.backups.records import TARGETS, TargetRecord
from lucos.images.formats.writer import export_disk
from lucos.sites.handover.admission import check_takers
from lucos.storage.repository.repository import Source
from support.images.backups import CHUNK, Site, content


@pytest.fixture
def invitations(monkeypatch):
    async def invite(agent):
        return Invitation("h1", "ADDRESS", "TOKEN", 3600.0, agent.config.agent.site)

    monkeypatch.setattr("lucos.agent.operations.nodes.invite_host", invite)


def test_the_join_line_names_the_site(story, invitations):  # noqa: F811
    assert story.luc("cluster invite").endswith("luc join ADDRESS TOKEN --site paris")
    assert story.luc("--site lyon cluster invite").endswith("TOKEN --site lyon")
    assert story.luc("cluster invite --site nice --autonomous").endswith("TOKEN --site nice --autonomous")
    assert "--site NAME" in story.luc("cluster invite --autonomous", fails=True)


def test_a_host_gets_another_site_of_its_registry(story, tmp_path):  # noqa: F811
    (file := tmp_path / "agent.toml").write_text(dump_config(story.net["paris"].config))
    with pytest.raises(Refused, match="another registry"):
        set_site(file, "Lyon", print)
    assert load_config(file).agent.site == "paris"
    set_site(file, "orly", print)
    assert load_config(file).agent.site == "orly"


@pytest.mark.parametrize(("lack", "repair"), [("LAN shop", "lan add shop"), ("pool fast", "pool add fast")])
def test_a_refused_migration_names_the_repair_in_the_target(lack, repair):
    with pytest.raises(Refused) as refusal:
        check_takers("paris", "orly", "till.till", {"h1": f"h1 lacks the {lack}"})
    assert refusal.value.hint.startswith(f"luc --site paris {repair} ")


def test_an_export_through_an_agent_has_holes_and_reports_damage(tmp_path):
    size_bytes = BATCH_CHUNKS * 512 + 3

    def fetch(index):
        if index == 2:
            raise OperationFailed("damaged")
        return {1: b"one", BATCH_CHUNKS: b"end"}.get(index, b"")

    def export(**options):
        near, far = socket.socketpair()
        (server := threading.Thread(target=_serve_chunks, args=(Chunks(size_bytes, 512, fetch), far))).start()
        LineReader(near).read()
        client = SimpleNamespace(path="", stream=lambda *_, **__: ((size_bytes, 512), near, b""))
        try:
            with closing(RemoteDisk(client, requests.ReadBackup("1", "db"), **options)) as disk:
                export_disk(disk, tmp_path / "db.raw", progress=lambda *_: None)
                return disk.unreadable
        finally:
            server.join()
            far.close()

    with pytest.raises(LucError, match="damaged"):
        export()
    assert export(salvage=True) == [(1024, 512)]
    assert (tmp_path / "db.raw").read_bytes() == (bytes(512) + b"one").ljust(size_bytes - 3, b"\0") + b"end"


@pytest.mark.slow
def test_the_head_office_exports_a_disk_from_a_shops_backup(story, tmp_path):  # noqa: F811
    with closing(open_images(story.net["lyon"].config)) as library:
        site = Site(tmp_path, library.blobs)
        disk = site.write("monday", [0, 3])
        with site.open("h1") as repository:
            repository.write("shop", {"shop.db": Source(disk)})
        written = content(disk)
    access = TargetAccess(site.target.address, site.target.key)
    story.run(TARGETS.put(story.net["lyon"], "nas", TargetRecord("nas", access)))
    assert "the site has no target" in story.luc("backup ls", fails=True)
    story.luc(f"backup export lyon/shop {tmp_path}/db.raw")
    data = (tmp_path / "db.raw").read_bytes()
    assert {offset: data[offset : offset + CHUNK] for offset in (0, 3 * CHUNK)} == written
