"""The files of keys while they change: power cuts, and what identifies the cluster."""

from __future__ import annotations

import os
import shutil
from itertools import count
from pathlib import Path

import pytest

from lucos.cluster import pki
from lucos.cluster.authorities import EARLIER_MAX
from lucos.cluster.join import config_files, setup
from lucos.cluster.join.token import make_token
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.control.config import AgentConfig
from lucos.storage.jobfiles import luc_mark


class PowerCut(BaseException):
    pass


@pytest.fixture
def config(tmp_path: Path) -> AgentConfig:
    return setup.found(
        tmp_path / "luc", setup.SetupOptions("h1", "192.0.2.1", state_dir=str(tmp_path / "state"))
    )


def renew(files: KeyFiles) -> bytes:
    key, text = pki.create_key()
    (authority,) = files.signers().values()
    certificate = pki.renew_certificate(authority, files.certificate(), key.public_key())
    files.replace_pair(certificate, text)
    return certificate


@pytest.mark.parametrize("renewed_before", [False, True])
def test_key_and_certificate_match_wherever_the_power_is_cut(
    config: AgentConfig, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renewed_before: bool
) -> None:
    files, folder, rename = KeyFiles(config.security), tmp_path / "luc", Path.rename
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None)
    if renewed_before:
        renew(files)
    shutil.copytree(folder, tmp_path / "before", symlinks=True)
    old = files.secrets()
    for cut in count():
        shutil.rmtree(folder)
        shutil.copytree(tmp_path / "before", folder, symlinks=True)
        renames = count()

        def until_the_cut(path: Path, to: Path, cut: int = cut, renames: count[int] = renames) -> Path:
            if next(renames) == cut:
                raise PowerCut
            return rename(path, to)

        monkeypatch.setattr(Path, "rename", until_the_cut)
        try:
            renew(files)
            break
        except PowerCut:
            assert files.secrets() == old
            assert renew(files) == files.secrets().certificate
    assert cut >= 3
    assert files.secrets().key != old.key
    config_files.erase(folder)
    assert not list(folder.iterdir()), "luc cluster leave leaves no key behind"


def test_a_cluster_stays_the_same_cluster_through_many_authorities(
    config: AgentConfig, tmp_path: Path
) -> None:
    files, ca = KeyFiles(config.security), Path(config.security.ca)
    luc, mark, token = (
        setup.authority_of(config),
        luc_mark(ca.read_bytes()),
        make_token(pki.read_authority(ca.parent).certificate),
    )
    authorities = files.authorities()
    for _ in range(EARLIER_MAX + 5):
        new = pki.next_authority(authorities.certificates[authorities.used])
        authorities = authorities.with_new(new.certificate)
        authorities = authorities._replace(certificates=dict([authorities.certificates.popitem()]))
    files.add_authority_key(pki.key_text(new.key))
    files.accept_authorities(authorities, [authorities.used])

    assert pki.read_authority(ca.parent).certificate == new.certificate
    assert len(pki.read_keys((tmp_path / "luc/ca.key").read_bytes())) == 1
    assert (setup.authority_of(config), luc_mark(ca.read_bytes())) == (luc, mark)
    assert len(files.authorities().earlier) == EARLIER_MAX
    setup.refuse_other(config, token)
