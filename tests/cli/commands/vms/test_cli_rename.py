"""`luc rename`, and the question of `luc apply`, against simulated hosts."""

import io
from contextlib import closing

import pytest

from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "s"))
    with closing(SimulatedAgent(tmp_path / "s", SchedulerSettings())) as agent:
        yield agent.luc.fleet


def test_a_file_gives_a_blank_vm_only_after_a_question_or_a_warning(fleet, luc, tmp_path, monkeypatch):
    def apply(vm, *options):
        (file := tmp_path / "shop.luc").write_text(
            f'[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "{vm}"\n'
        )
        return luc("apply", file, *options)

    def disk(vm):
        return fleet.lives(vm)[-1].disk

    apply("a", "--yes")
    first = disk("shop.a")
    assert "does not fit" in apply("b", "--yes", "--rename", "x=b").err
    for _ in range(2):
        assert apply("b", "--yes", "--rename", "a=b").code == 0
    assert "shut down shop.b" in luc("rename", "b", "c").err
    assert "shop.b is now shop.c" in luc("rename", "b", "c", "--yes").err
    terminal = io.StringIO("y\ny\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    assert apply("d").code == 0
    assert disk("shop.d") is first
    scripted = apply("e", "--yes", "--format", "json")
    assert scripted.code == 0
    assert "blank disk; luc trash restore ve shop brings shop.d back" in scripted.err
    assert disk("shop.e") is not first
