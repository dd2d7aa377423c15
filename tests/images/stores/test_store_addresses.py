"""Stores by their address."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.cluster.pki import create_authority, issue_certificate
from lucos.common.errors import InputError
from lucos.images.stores import open_store


def test_stores_are_known_by_their_address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    addresses = {
        f"{tmp_path}/a": f"file:{tmp_path}/a",
        "a": f"file:{tmp_path}/a",
        f"file:{tmp_path}/b c": f"file:{tmp_path}/b c",
        f"file://{tmp_path}/b": f"file:{tmp_path}/b",
        "luc://127.0.0.1:7711": "luc://127.0.0.1:7711",
        "luc://[::1]:7711": "luc://[::1]:7711",
        "s3://images/some/where/": "s3://images/some/where",
        "s3://images?region=eu-west-1&endpoint=http://a:1": "s3://images?endpoint=http://a:1&region=eu-west-1",
    }
    for url, name in addresses.items():
        store = open_store(url)
        assert store.name == name
        store.close()


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("", "folder is missing"),
        ("file:", "folder is missing"),
        ("file://host/folder", "no such kind"),
        ("http://host/folder", "no such kind"),
        ("s3:///folder", "bucket is missing"),
        ("s3://images?regoin=x", "no option 'regoin'"),
        ("luc://host", "a host and a port"),
        ("luc://host:port", "port"),
        ("luc://host:1/folder", "a host and a port"),
        ("luc://host:1?tls=/nowhere", "/nowhere/ca.pem: cannot read the CA certificate"),
    ],
)
def test_a_bad_address_is_refused_and_what_is_possible_is_said(url: str, reason: str) -> None:
    with pytest.raises(InputError, match=reason) as caught:
        open_store(url)
    assert "certificate" in reason or "s3://BUCKET" in caught.value.hint


def test_the_certificate_of_a_host_has_the_name_that_it_was_given(tmp_path: Path) -> None:
    create_authority(tmp_path)
    url = f"luc://127.0.0.1:1?tls={tmp_path}"
    with pytest.raises(InputError, match=r"host\.pem: cannot read this host's certificate: No such file"):
        open_store(url)
    issue_certificate(tmp_path, "h1", ["127.0.0.1"])
    open_store(url).close()
    issue_certificate(tmp_path, "h2", ["127.0.0.2"])
    with pytest.raises(InputError, match=r"host\.pem"):  # which of the two?
        open_store(url)
    names = f"certificate = '{tmp_path}/h2.pem'\nkey = '{tmp_path}/h2.key'\n"
    (tmp_path / "agent.toml").write_text(f"[security]\n{names}")
    open_store(url).close()
    (tmp_path / "h2.key").unlink()
    with pytest.raises(InputError, match=r"h2\.key: cannot read this host's key"):
        open_store(url)
