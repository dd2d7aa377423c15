"""Microsoft's CAs in Debian's UEFI variables, as virt-fw-vars reads them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from lucos.common.errors import Refused
from lucos.images.uefi import FIRMWARE_FILES, first_variables, variables_of, with_2023_cas, with_variables

TEMPLATE = FIRMWARE_FILES["secure-boot"][1]
pytestmark = pytest.mark.skipif(not TEMPLATE.exists(), reason="needs the package ovmf")


def test_a_new_vm_trusts_both_generations(tmp_path: Path) -> None:
    (file := tmp_path / "vars").write_bytes(first_variables("secure-boot"))
    listing = subprocess.check_output([sys.executable, "-m", "virt.firmware.vars", "-pvi", file], text=True)
    variables = {it.split()[0]: it for it in f"\n{listing}".split("\nname=")[1:]}
    assert all(it in variables["KEK"] for it in ("KEK CA 2011", "KEK 2K CA 2023"))
    assert all(it in variables["db"] for it in ("PCA 2011", "Windows UEFI CA 2023", "Microsoft UEFI CA 2023"))
    assert b"Microsoft" not in first_variables("uefi")


def test_an_older_vm_keeps_its_other_variables() -> None:
    store = TEMPLATE.read_bytes()
    namesakes = {(vendor * 16, b"A\0\0\0"): (bytes(32), vendor) for vendor in (b"1", b"2")}
    before = variables_of(store) | namesakes
    enrolled = with_2023_cas(with_variables(store, before))
    after = variables_of(enrolled)
    assert {key[1].decode("utf-16-le") for key in before if before[key] != after[key]} <= {"db\0", "KEK\0"}
    assert all(b"".join(after[key]).startswith(b"".join(before[key])) for key in before)
    assert b"Windows UEFI CA 2023" in enrolled
    assert (len(enrolled), with_2023_cas(enrolled)) == (len(store), enrolled)


def test_variables_that_do_not_fit_are_refused() -> None:
    store = TEMPLATE.read_bytes()
    with pytest.raises(Refused, match="no space"):
        with_variables(store, {(bytes(16), b""): (bytes(32), bytes(len(store) // 2))})
