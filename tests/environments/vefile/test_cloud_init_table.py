"""[cloud-init] as people write it: what cloud-init knows is passed on, what it would overlook is refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.common.errors import InputError
from lucos.environments.vefile.reader import load_ve
from lucos.model import CloudInit

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIB"
VE = """[ve]
name = "site"
image = "debian"
[[vm]]
name = "web"
[cloud-init]
"""
PARTS = """MIME-Version: 1.0
Content-Type: multipart/mixed; boundary="cut"

--cut
Content-Type: text/cloud-config

packages: [git]
--cut
Content-Type: text/x-shellscript

#!/bin/sh
--cut--
"""


def told(folder: Path, fields: str) -> CloudInit:
    (folder / "site.luc").write_text(VE + fields)
    found = load_ve(folder / "site.luc").vms[0].cloud_init
    assert found
    return found


@pytest.mark.parametrize(
    "key",
    [
        KEY,
        f'from="198.51.100.7,*.example.org" {KEY} ops',
        f'no-pty,command="echo \\"hi there\\"",restrict {KEY} a backup key',
        "sk-ssh-ed25519@openssh.com AAAAGnNrLXNzaC1lZDI1NTE5QG9wZW5zc2guY29t bea@laptop",
        "ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTYAAAAIbmlzdHAyNTY=",
    ],
)
def test_keys_as_sshd_knows_them_are_passed_on(tmp_path: Path, key: str) -> None:
    assert told(tmp_path, f"ssh_keys = ['''{key}''']\n").ssh_keys == (key,)


def test_a_file_may_have_several_keys(tmp_path: Path) -> None:
    (tmp_path / "authorized_keys").write_bytes(f"# ours\r\n{KEY} a\r\n\r\nrestrict {KEY} b\r\n".encode())
    assert told(tmp_path, 'ssh_keys = ["authorized_keys"]\n').ssh_keys == (f"{KEY} a", f"restrict {KEY} b")
    (tmp_path / "putty.pub").write_text("---- BEGIN SSH2 PUBLIC KEY ----\n")
    with pytest.raises(InputError, match="is not a public key") as error:
        told(tmp_path, 'ssh_keys = ["putty.pub"]\n')
    assert "ssh-keygen -i -f putty.pub" in error.value.hint


@pytest.mark.parametrize(
    "data",
    [
        "#cloud-config\npackages: [git]\n",
        "\n \n#Cloud-Config\npackages: [git]\n",
        "#!/bin/sh\ntrue\n",
        "#include\nhttps://example.org/setup\n",
        "## template: jinja\n#cloud-config\n{% if v1.region %}a: 1{% endif %}\n",
        PARTS,
    ],
)
def test_every_form_of_cloud_init_is_passed_on(tmp_path: Path, data: str) -> None:
    (tmp_path / "setup").write_text(data)
    assert told(tmp_path, f"user_data = '''{data}'''\n").user_data == data.lstrip("\n ")
    assert told(tmp_path, 'user_data = "setup"\n').user_data == data.lstrip("\n ")


@pytest.mark.parametrize(
    ("data", "said", "hint"),
    [
        ("# cloud-config\npackages: [git]\n", "begins with a comment", ": #cloud-config"),
        ("# Our mail server\n#cloud-config\na: 1\n", "begins with a comment", "make its line 2 the first"),
        (
            "package_update: true\npackages: [git]\n",
            "does not begin with #",
            "by its first line",
        ),
        (PARTS.partition("\n")[2], "has parts, and no line MIME-Version", "add it above"),
        (PARTS.replace("--cut", "--gone"), "the multipart data has no parts", "boundary"),
        (PARTS.replace("[git]", "[git"), "part 1, its line 1 is not valid YAML", ""),
        ("#cloud-config\na: " + "[" * 5000, "nested too deeply", ""),
    ],
)
def test_what_cloud_init_would_overlook_is_refused(tmp_path: Path, data: str, said: str, hint: str) -> None:
    (tmp_path / "setup").write_text(data)
    for field in (f"'''\n{data}'''", '"setup"'):
        with pytest.raises(InputError, match=f"site.luc:7:1: cloud-init.user_data: .*{said}") as error:
            told(tmp_path, f"user_data = {field}\n")
        assert hint in error.value.hint
