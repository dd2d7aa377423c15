"""An owner copies one file out of a backup over HTTPS, with the real libguestfs on the client."""

import os
import subprocess
import sys
from contextlib import closing

import pytest
from libguestfs import libguestfs_environment

from lucos.api import requests
from lucos.api.backups import TargetAccess
from lucos.api.login import SavedLogin, save_login
from lucos.api.web import Role
from lucos.backups.rows import ACCOUNT, OWNER
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.backups.records import TARGETS, TargetRecord
from lucos.images.blobs import Blobs
from lucos.storage.repository.repository import Source
from support.images.backups import CHUNK, Site
from support.images.memory_store import MemoryStore


@pytest.mark.slow
def test_an_owner_restores_one_file(simulated, tmp_path, monkeypatch):
    (root := tmp_path / "root").mkdir()
    (root / "thesis").write_bytes(thesis := os.urandom(100_000))
    subprocess.run(["mkfs.ext2", "-q", "-d", root, tmp_path / "disk", "1M"], check=True)
    data, token = (tmp_path / "disk").read_bytes(), simulated.token("anna", Role.OPERATE)
    simulated.root.call(requests.SetQuota("token:anna", backups=1))
    account = ACCOUNTS.value(simulated.luc.registry.records[ACCOUNTS.key("token:anna")])
    with closing(Blobs([MemoryStore()])) as blobs, (site := Site(tmp_path, blobs)).open() as repository:
        chunks = enumerate(data[at : at + CHUNK] for at in range(0, len(data), CHUNK))
        disk = blobs.snapshot(blobs.commit(site.blob, chunks, base=blobs.latest(site.blob).number))
        labels = {OWNER: account.owner, ACCOUNT: repr(account.since_s)}
        repository.write("shop", {"shop.db": Source(disk)}, labels=labels)
    target = TargetRecord("nas", TargetAccess(site.target.address, site.target.key))
    simulated._in_loop(TARGETS.put(simulated, "nas", target))

    monkeypatch.setenv("LUC_LOGIN", str(tmp_path / "login.json"))
    save_login(SavedLogin(simulated.url, token, simulated.ca.read_text()))
    lent = libguestfs_environment(root)
    lent["PYTHONPATH"] = os.pathsep.join([lent["PYTHONPATH"], *sys.path])
    words = ["backup", "files", "shop.db", "/thesis", "--to", tmp_path / "copy", "--socket", simulated.url]
    luc = [sys.executable, "-c", "from lucos.cli.main import main; main()"]
    subprocess.run([*luc, *words], env=os.environ | lent, check=True)
    assert (tmp_path / "copy").read_bytes() == thesis
