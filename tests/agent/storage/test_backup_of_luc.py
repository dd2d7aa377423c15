"""A new server gets the authority of a LUC from its backup, and a member keeps its own."""

import msgspec
import pytest

from lucos.agent.backups import of_luc
from lucos.api.backups import OF_LUC, TargetAccess
from lucos.errors import Refused
from lucos.images.backup_rows import target_of
from lucos.images.backups import Repository, new_key


def test_the_authority_comes_back_and_replaces_no_other(tmp_path):
    access, etc = TargetAccess(str(tmp_path / "nas"), new_key()), tmp_path / "etc"
    files = {name: f"the {name}".encode() for name in of_luc.FILES}
    Repository.create(target_of(access))
    with Repository.open(target_of(access)) as repository:
        saved = msgspec.json.encode(of_luc.Saved(files, {}, ["shop"]))
        made = repository.write(OF_LUC, documents={of_luc.DOCUMENT: saved})
    for _ in range(2):
        assert of_luc.put_authority(etc, access, "").id == made.id
    assert {path.name: path.read_bytes() for path in etc.iterdir()} == files
    assert not (etc / "ca.key").stat().st_mode & 0o077

    (etc / "ca.pem").write_text("another")
    with pytest.raises(Refused, match="another LUC"):
        of_luc.put_authority(etc, access, "")
    (etc / "agent.toml").touch()
    with pytest.raises(Refused, match="a member"):
        of_luc.put_authority(etc, access, "")
