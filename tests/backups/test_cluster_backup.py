"""A new server goes on as the cluster of a backup, with an authority that no old host knows."""

import shutil

import msgspec
import pytest

from lucos.api.backups import OF_CLUSTER, TargetAccess
from lucos.backups.control import cluster_backup
from lucos.backups.rows import target_of
from lucos.cluster import pki
from lucos.cluster.authorities import read_authorities
from lucos.cluster.join import setup
from lucos.common.errors import Refused
from lucos.storage.repository import Repository, new_key


@pytest.fixture
def access(tmp_path):
    """A target with a backup of the cluster whose files are in the folder old."""
    access = TargetAccess(str(tmp_path / "nas"), new_key())
    certificate, _ = pki.create_authority(tmp_path / "old")
    Repository.create(target_of(access))
    with Repository.open(target_of(access)) as repository:
        saved = msgspec.json.encode(cluster_backup.Saved(certificate.read_bytes(), {}, ["shop"]))
        repository.write(OF_CLUSTER, documents={cluster_backup.DOCUMENT: saved})
    return access


def test_the_cluster_stays_the_same_and_trusts_no_old_certificate(tmp_path, access):
    etc, old = tmp_path / "etc", read_authorities(tmp_path / "old/ca.pem")
    cluster_backup.put_authority(etc, access, "")
    (etc / "ca.key").unlink()  # as if the power failed between the two files
    cluster_backup.put_authority(etc, access, "")
    key = (etc / "ca.key").read_bytes()
    assert not (etc / "ca.key").stat().st_mode & 0o077
    cluster_backup.put_authority(etc, access, "")
    setup.found(etc, setup.SetupOptions(node="new1", listen="192.0.2.1", state_dir=str(tmp_path / "lib")))
    cluster_backup.put_authority(etc, access, "")
    assert (etc / "ca.key").read_bytes() == key

    new = read_authorities(etc / "ca.pem")
    assert (new.luc, new.mark) == (old.luc, old.mark)
    assert old.used not in new.certificates
    (own,) = read_authorities(etc / "host.pem").certificates.values()
    assert new.signer_of(own)
    assert not old.signer_of(own)


@pytest.mark.parametrize("luc", ["old", "other"])
def test_no_authority_is_replaced(tmp_path, access, luc):
    pki.create_authority(tmp_path / "other")
    etc = shutil.copytree(tmp_path / luc, tmp_path / "etc")
    with pytest.raises(Refused, match="is there already"):
        cluster_backup.put_authority(etc, access, "")
    (etc / "agent.toml").touch()
    with pytest.raises(Refused, match="a member"):
        cluster_backup.put_authority(etc, access, "")
    assert (etc / "ca.key").read_bytes() == (tmp_path / luc / "ca.key").read_bytes()
