"""Sizes with units, and hints that change no unit and no meaning."""

import re

import pytest
import typer
from typer.main import get_command

from lucos.cli.hints import usage_message
from lucos.common.errors import InputError
from lucos.common.typos import corrections
from lucos.control.config import load_config
from lucos.environments.vefile.edit import edited
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve
from lucos.model.ve.edits import DiskEdit, Edits

FILE = '[ve]\nname = "crm"\nimage = "mini"\n[[vm]]\nname = "a"\n'
DISK = '[[disk]]\nname = "data"\nvm = "a"\n'


@pytest.mark.parametrize(
    ("line", "memory_mib"),
    [
        ('memory = "6 GiB"', 6144),
        ('memory_mib = "1.5g"', 1536),
        ('memory = "2GB"', 2048),
        ('memory = "2Gi"', 2048),
        ('memory = "1T"', 2**20),
    ],
)
def test_a_size_has_the_units_of_the_command_line(line, memory_mib):
    (vm,) = parse_ve(f'{FILE}{line}\ndisk = "1500m"\n{DISK}size = "2t"').vms
    assert (vm.memory_mib, vm.disk_gib, vm.disks[0].size_gib) == (memory_mib, 2, 2048)


def test_the_agents_file_takes_sizes_too(tmp_path):
    (file := tmp_path / "agent.toml").write_text(
        '[agent]\nnode = "h1"\nlisten = "127.0.0.1"\n[host]\nreserve = "1.5 GiB"\n'
    )
    assert load_config(file).host.reserve_mib == 1536


def test_an_edit_replaces_a_size_with_a_unit_and_leaves_the_others():
    ve = parse_ve(f'{FILE}memory = "2g"\nmemory_max = "3g"\ndisk = "9g"\n{DISK}size = "1g"')
    after = edited(ve, ve.vms, Edits(memory_mib=4096, disks=(DiskEdit("data", size_gib=5),))).after
    (vm,) = parse_ve(after.source).vms
    assert (vm.memory_mib, vm.memory_max_mib, vm.disks[0].size_gib) == (4096, 4096, 5)
    assert 'disk = "9g"' in after.source


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("memory_gib = 6", "write memory_mib = 6144$"),
        ("memory_gb = 1024", "write memory_mib = 1048576$"),
        ("disk_tb = 2", "write disk_gib = 2048$"),
        ("shutdown_timeout_min = 5", "write shutdown_timeout_s = 300$"),
        ("memory = 6", "a number with M, G or T"),
        ("disk = 6", "for a size, write"),
        ("disk_mb = 40000", 'write disk_gib = "40000 MiB"$'),
        ("shutdown_timeout_us = 200", "write shutdown_timeout_s = 0.0002$"),
        ("limits = { disk_mbps = 100 }", "if 100 mbps counts bits, write disk_mibps = 11.921$"),
        ("[backup]\nat = 02:30:00", "put quotes"),
        ("shutdown_timeout = 5", "number of seconds$"),
        ('memory = "1,5 GiB"', "a number with M, G or T"),
        ("cpu_min = 2", "there are"),
        ("[backup]\nkeep_minutely = 5", "there are"),
        ("[backup]\nkeep = 5", "there are"),
        ('memory = "1g"\nmemory_mib = 512', "delete one"),
    ],
)
def test_a_hint_keeps_the_amount_and_the_meaning(line, hint):
    with pytest.raises(InputError) as raised:
        parse_ve(FILE + line)
    assert re.search(hint, raised.value.hint)
    assert "did you mean" not in raised.value.message


def test_only_a_slip_is_corrected():
    known = "keep_daily", "keep_yearly", "memory_mib", "ipv6", "maxOnline", "delay_s"
    for typed, meant in {"keep_dialy": known[0], "Keep-Daily": known[0], "memroy_mib": known[2]}.items():
        assert corrections(typed, known) == [meant]
    for typed in ("keep_hourly", "memory_gib", "memory_mb", "ipv4", "minOnline", "delay_ms"):
        assert not corrections(typed, known)
    for typed in ("memoryGiB", "memorygib", "MemoryMB", "delayMs", "delay_us"):
        assert not corrections(typed, known)
    assert corrections("memroyMiB", known) == ["memory_mib"]


@pytest.mark.parametrize(("typed", "named"), [("--memory-gib", False), ("--memroy", True), ("--memo", True)])
def test_an_option_with_another_unit_is_not_suggested(typed, named):
    app = typer.Typer()

    @app.command()
    def launch(memory: int = 0):
        """Has one option."""

    with pytest.raises(Exception, match=typed) as raised:
        get_command(app).make_context("launch", [typed, "4"])
    assert ("Possible" in usage_message(raised.value)) == named


def test_a_few_mib_of_memory_get_a_warning():
    parse_ve(FILE + "memory_mib = 16", reading=(reading := ReadOptions()))
    assert 'write memory = "16 GiB"' in reading.warnings[0]
