"""Traces as programs and spreadsheets write them: read as what they mean, or refused with line and column."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lucos.common.errors import InputError
from lucos.simulator.inputs.scenario_files import load_runs
from lucos.simulator.run import run_one
from lucos.simulator.workload.injectors import from_csv, planetlab, read_planetlab

VMS = ["sim.vm1", "sim.vm2", "sim.vm3"]
HEAD = "time_s,vm,cpu_pct\n"
LOAD = [(0.0, 0, 95.5), (0.5, 1, 12.25), (1200.0, 2, 7.0)]


def read(tmp_path: Path, data: str | bytes, until_s: float = 1e6) -> tuple[list[Any], list[str]]:
    path, notes = tmp_path / "load.csv", list[str]()
    path.write_bytes(data if isinstance(data, bytes) else data.encode())
    changes = [row for part in from_csv(path, VMS, until_s, notes) for row in zip(*part, strict=True)]
    return changes, notes


PLAIN = HEAD + "0,sim.vm1,95.5\n0.5,sim.vm2,12.25\n1200,sim.vm3,7\n"
GERMAN = "time_s;vm;cpu_pct\r\n0;sim.vm1;95,5\r\n0,5;sim.vm2;12,25\r\n1.200;sim.vm3;7\r\n"


@pytest.mark.parametrize(
    "data",
    [
        PLAIN,
        b"\xef\xbb\xbf" + PLAIN.encode(),
        PLAIN.replace(",", "\t").encode("utf-16"),
        GERMAN,
        "sep=;\r\n" + GERMAN,
        GERMAN + ";;\r\n;;\r\n",
        HEAD + '0,sim.vm1,"95,5"\n"0,5",sim.vm2,"12,25"\n"1200",sim.vm3,7\n',
        HEAD + '0,sim.vm1,95.5%\n0.5,SIM.VM2,12.25 %\n"1,200",sim.vm3,7 %\n',
        "CPU pct,note,VM,Time_s\n95.5,a,sim.vm1,0\n12.25,,sim.vm2,0.5\n7,b,sim.vm3,1200\n",
        HEAD + "0:00:00,sim.vm1,95.5\n0:00:00.5,sim.vm2,12.25\n0:20:00,sim.vm3,7\n",
    ],
    ids=["plain", "mark", "tabs", "german", "sep", "empty rows", "quotes", "percent", "columns", "hours"],
)
def test_one_load_in_many_spellings(tmp_path: Path, data: str | bytes) -> None:
    assert read(tmp_path, data) == (LOAD, [])


@pytest.mark.parametrize(
    ("first", "later"),
    [
        ("1711890300", "1711891500"),
        ("1711890300000", "1711891500000"),
        ("2024-03-31 13:05:00", "2024-03-31 13:25"),
        ("2024-03-31T15:05:00+02:00", "2024-03-31T13:25:00Z"),
        ("31.03.2024 13:05", "31.03.2024 13:25:00"),
        ("3/31/2024 1:05 PM", "3/31/2024 1:25 PM"),
        ("31/03/2024 13:05", "31/03/2024 13:25"),
        ("2024/03/31 13:05", "2024/03/31 13:25"),
    ],
)
def test_dates_are_counted_from_the_first(tmp_path: Path, first: str, later: str) -> None:
    changes, notes = read(tmp_path, f"{HEAD}{later},sim.vm2,20\n{first},sim.vm1,10\n")
    assert changes == [(0.0, 0, 10.0), (1200.0, 1, 20.0)]
    assert notes == ["the trace's times are counted from its first, 2024-03-31 13:05:00"]


@pytest.mark.parametrize(
    ("rows", "said"),
    [
        ("1,sim.vm1,-1", r":2: cpu_pct: -1 is not possible: a demand is from 0 to 100"),
        ("1,sim.vm1,nan", r":2: cpu_pct: nan is not possible"),
        ("1,sim.vm1,5\n2,sim.vm1,", r":3: cpu_pct: the cell is empty"),
        ("0:05,sim.vm1,5", r":2: time_s: 0:05 may be hours or minutes"),
        ("01/02/2024 10:00,sim.vm1,5", r":2: time_s: 01/02/2024 10:00 may be two dates, by the country"),
        ("5,sim.vm1,5\n2024-01-01,sim.vm1,5", r":3: time_s: 2024-01-01 is a date, .* have a number"),
        ('"1,500",sim.vm1,5', r":2: time_s: 1,500 may be 1.500 or 1500"),
        ('1,sim.vm1,"5,5"\n2,sim.vm1,5.5', r"decimal points and decimal commas: 5.5 and 5,5"),
        ("45382.5451389,sim.vm1,5", r"45382.54514 may be a date as Excel counts them"),
        ('1,"sim.vm1,5\n2,sim.vm1,5', r":2: is not a row of a table"),
        (f"1,{'x' * 200_000},5", r":2: is not a row of a table: field larger than field limit"),
    ],
)
def test_what_is_no_load_or_two_is_refused_at_its_place(tmp_path: Path, rows: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        read(tmp_path, HEAD + rows + "\n")


def test_rows_without_effect_are_counted(tmp_path: Path) -> None:
    changes, notes = read(tmp_path, f"Load of June\n\n{PLAIN}", until_s=600.0)
    assert changes == LOAD[:2]
    assert notes == [
        "1 of the trace's 3 rows have no effect: the run ends before them",
        "2 lines above the names of the trace's columns have no effect",
    ]
    _, notes = read(tmp_path, HEAD + "39600,sim.vm1,5\n", until_s=600.0)
    assert notes == [
        "no row of the trace is within the run: its first is at 39,600 s, and the run ends at 600 s"
    ]


def test_the_summary_of_a_run_tells_what_was_left_out(tmp_path: Path) -> None:
    (tmp_path / "load.csv").write_text(PLAIN)
    scenario = tmp_path / "short.toml"
    scenario.write_text(
        'name = "a"\nduration_s = 60\n[platform]\nhosts = 2\n[vms]\ncount = 3\n'
        '[load]\nkind = "csv"\ntrace = "load.csv"\n'
    )
    run = load_runs(scenario)[0]
    summary = run_one(run.scenario, run.seed)
    assert summary["load_changes"] == 2
    assert summary["load_notes"][:1] == ["1 of the trace's 3 rows have no effect: the run ends before them"]


def test_a_sweep_does_not_begin_with_a_load_that_cannot_be_read(tmp_path: Path) -> None:
    (tmp_path / "load.csv").write_text(HEAD + "0,web,50\n")
    scenario = tmp_path / "sweep.toml"
    scenario.write_text(
        'name = "a"\n[platform]\nhosts = 2\n[load]\nkind = "csv"\ntrace = "load.csv"\n'
        "[sweep]\nseed = [1, 2]\n"
    )
    with pytest.raises(InputError, match="there is no VM web"):
        load_runs(scenario)
    (tmp_path / "load.csv").write_text(PLAIN)
    assert [run.folder for run in load_runs(scenario)] == ["all/seed-1", "all/seed-2"]


def test_samples_of_planetlab_are_percentages(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes("10\r\n12,5\r\n".encode("utf-16"))
    (tmp_path / "b").write_text("0\n100\n")
    (tmp_path / ".DS_Store").write_bytes(b"\0\0\0\1Bud1")
    assert read_planetlab(tmp_path).tolist() == [[10.0, 12.5], [0.0, 100.0]]
    notes: list[str] = []
    assert len(list(planetlab(tmp_path, 300.0, 1, 300.0, notes))) == 1
    assert notes == [
        "the run has 1 of the trace's 2 samples a VM: it ends before the others",
        "the run has 1 VM, so 1 of the trace's 2 files have no effect",
    ]
    for wrong in ("-1", "101", "nan"):
        (tmp_path / "b").write_text(f"5\n{wrong}\n")
        with pytest.raises(InputError, match=rf"b:2: {wrong} is outside 0..100 %"):
            read_planetlab(tmp_path)
