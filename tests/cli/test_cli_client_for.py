"""Who checks a VE file: the agent, or luc where there is none."""

from __future__ import annotations

from pathlib import Path

import pytest

from lucos.cli.ve_files import client_for, packed


def test_warnings_are_left_to_the_host_of_a_login(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "ve.luc").write_text(
        '[ve]\nname = "a"\nimage = "debian"\n[[vm]]\nname = "vm"\n[cloud-init]\nuser_data = "data"\n'
    )
    (tmp_path / "data").write_text("#!sh\n")
    file = packed(tmp_path / "ve.luc").file
    client_for(file, str(tmp_path / "none.sock"))
    assert "warning" in "".join(capsys.readouterr())
    client_for(file, "https://127.0.0.1:7443")  # connects only when it is called
    assert not "".join(capsys.readouterr())
