"""The public traces as they are downloaded: small files in their layouts become VMs with their loads."""

from __future__ import annotations

import gzip
import io
import json
import tarfile
from collections.abc import Callable
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pytest

from lucos.common.errors import InputError
from lucos.simulator.traces.columns import Trace
from lucos.simulator.traces.formats import import_trace
from lucos.simulator.traces.recorder import ImportOptions

Vm = tuple[str, str, float, float, float, float]
ENDLESS = np.inf


def put(path: Path, text: str) -> None:
    """A file, packed as its name says."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())


def planetlab(folder: Path) -> None:
    with tarfile.open(folder / "day.tar.gz", "w:gz") as tar:
        for name, text in (
            ("20110303/146-179_surfsnel", "12\n0\n0\n"),
            ("20110303/host_princeton", "40\n40\n7\n"),
        ):
            member = tarfile.TarInfo(name)
            member.size = len(text)
            tar.addfile(member, io.BytesIO(text.encode()))


BITBRAINS = (
    "Timestamp [ms];\tCPU cores;\tCPU capacity provisioned [MHZ];\tCPU usage [MHZ];\tCPU usage [%];\t"
    "Memory capacity provisioned [KB];\tMemory usage [KB];\tDisk read throughput [KB/s];\t"
    "Disk write throughput [KB/s];\tNetwork received throughput [KB/s];\t"
    "Network transmitted throughput [KB/s]\n"
)


def bitbrains(folder: Path) -> None:
    row = "{};\t{};\t{};\t{};\t9.9;\t{};\t90000.0;\t0.0;\t0.1;\t0.0;\t0.0\n"
    with ZipFile(folder / "fastStorage.zip", "w") as archive:
        one = row.format(1376314846, 4, 11704.0, 2926.0, 67108864.0) + row.format(
            1376315146, 4, 11704.0, 0.0, 0
        )
        two = row.format(1376314846, 1, 2600.0, 1300.0, 2097152.0)
        archive.writestr("fastStorage/2013-8/10.csv", BITBRAINS + two)
        archive.writestr("fastStorage/2013-8/2.csv", BITBRAINS + one)


def azure(folder: Path) -> None:
    cores, memory = (">24", ">64") if folder.name == "azure-2019" else ("16", "112")
    put(
        folder / "trace_data_vmtable_vmtable.csv.gz",
        "x/VM1=,sub1,dep1,0,2591400,99,10,50,Delay-insensitive,2,3.5\n"
        f"x/VM2=,sub2,dep2,300,900,99,10,50,Unknown,{cores},{memory}\n"
        "x/VM3=,sub2,dep2,300,900,99,10,50,Interactive,1,1.75\n",
    )
    put(
        folder / "readings" / "vm_cpu_readings-file-2-of-125.csv.gz",
        "600,x/VM1=,1,9,5.5\n600,x/VM2=,0,1,0.5\n",
    )
    put(folder / "readings" / "vm_cpu_readings-file-1-of-125.csv.gz", "0,x/VM1=,1,9,3\n300,x/VM2=,0,1,0.5\n")


def google_2011(folder: Path) -> None:
    put(
        folder / "task_events" / "part-00000-of-00500.csv.gz",
        "0,2,11,0,5,0,user,3,9,0.125,0.0625,0.0004,0\n0,2,11,0,5,1,user,3,9,0.125,0.0625,0.0004,0\n"
        "600000000,,12,3,,0,user,0,0,0.03125,0.01,0,\n900000000,,12,3,7,1,user,0,0,0.03125,0.01,0,\n"
        "1500000000,,12,3,7,4,user,0,0,0.03125,0.01,0,\n",
    )
    put(
        folder / "task_usage" / "part-00000-of-00500.csv.gz",
        "600000000,900000000,11,0,5,0.0625,0.05,0.06,0,0,0.07,0,0,0.1,0,2,0.01,1,0,0.06\n"
        "900000000,1200000000,12,3,7,0.0625,0.05,0.06,0,0,0.07,0,0,0.1,0,2,0.01,1,0,0.06\n"
        "1800000000,2100000000,11,0,5,0.03125,0.05,0.06,0,0,0.07,0,0,0.1,0,2,0.01,1,0,0.06\n",
    )


def google_2019(folder: Path) -> None:
    """As BigQuery exports it: large numbers are texts."""
    size = {"cpus": 0.125, "memory": 0.0625}
    event = {"time": "0", "type": "3", "collection_id": "11", "instance_index": "0", "collection_type": "0"}
    alloc = event | {"collection_id": "13", "collection_type": "1"}
    usage = {"start_time": "300000000", "end_time": "600000000", "collection_id": "11", "instance_index": "0"}
    events = [event | {"resource_request": size}, alloc | {"resource_request": size}]
    uses = [usage | {"average_usage": {"cpus": 0.0625, "memory": 0.01}, "cpu_usage_distribution": [0.1]}]
    put(folder / "instance_events-000000000000.json.gz", "".join(json.dumps(row) + "\n" for row in events))
    put(folder / "instance_usage-000000000000.json.gz", "".join(json.dumps(row) + "\n" for row in uses))


def alibaba(folder: Path) -> None:
    meta = "c_1,m_1,0,app_5,started,400,800,1.5625\nc_1,m_1,90,app_5,started,400,800,1.5625\n"
    meta += "c_2,m_1,0,app_6,allocated,,,1\n"
    usage = "c_1,m_1,20,7,30,,,,0.1,0.2,5\nc_1,m_1,10,101,30,,,,0.1,0.2,5\nc_1,m_1,30,9,30,,,,0.1,0.2,5\n"
    for name, text in (("container_meta", meta), ("container_usage", usage)):
        with tarfile.open(folder / f"{name}.tar.gz", "w:gz") as tar:
            member = tarfile.TarInfo(f"{name}.csv")
            member.size = len(text)
            tar.addfile(member, io.BytesIO(text.encode()))


def swf(folder: Path) -> None:
    put(
        folder / "KTH.swf.gz",
        "; Version: 2.2\n; MaxProcs: 100\n"
        "1 0 10 600 4 300 1024 4 900 -1 1 7 1 -1 1 -1 -1 -1\n"
        "2 50 -1 -1 -1 -1 -1 8 900 -1 0 7 1 -1 1 -1 -1 -1\n"
        "3 60 0 60 1 -1 -1 1 900 -1 1 8 1 -1 1 -1 -1 -1\n",
    )


CASES: dict[str, tuple[Callable[[Path], None], list[Vm], list[tuple[float, int, float]], list[str]]] = {
    "planetlab": (
        planetlab,
        [
            ("20110303/146-179_surfsnel", "planetlab", 0, ENDLESS, 1, 1024),
            ("20110303/host_princeton", "planetlab", 0, ENDLESS, 1, 1024),
        ],
        [(0, 0, 12), (0, 1, 40), (300, 0, 0), (600, 1, 7)],
        [],
    ),
    "bitbrains": (
        bitbrains,
        [
            ("fastStorage/2", "bitbrains", 0, ENDLESS, 4, 65536),
            ("fastStorage/10", "bitbrains", 0, ENDLESS, 1, 2048),
        ],
        [(0, 0, 25), (0, 1, 50), (300, 0, 0)],
        [],
    ),
    "azure-2017": (
        azure,
        [("x/VM1=", "sub1", 0, 2591400, 2, 3584), ("x/VM2=", "sub2", 300, 900, 16, 114688)],
        [(0, 0, 3), (300, 1, 0.5), (600, 0, 5.5)],
        ["VMs without samples: 1"],
    ),
    "azure-2019": (
        azure,
        [("x/VM1=", "sub1", 0, 2591400, 2, 3584), ("x/VM2=", "sub2", 300, 900, 32, 131072)],
        [(0, 0, 3), (300, 1, 0.5), (600, 0, 5.5)],
        ["VMs without samples: 1"],
    ),
    "google-2011": (
        google_2011,
        [("11/0", "11", 0, ENDLESS, 8, 16384), ("12/3", "12", 900, 1500, 4, 13107.2)],
        [(0, 0, 50), (900, 1, 100), (1800, 0, 25)],
        [],
    ),
    "google-2019": (google_2019, [("11/0", "11", 0, ENDLESS, 8, 16384)], [(0, 0, 50)], []),
    "alibaba-2018": (
        alibaba,
        [("c_1", "app_5", 0, ENDLESS, 4, 4096)],
        [(0, 0, 7), (30, 0, 9)],
        ["VMs without samples: 1", "samples that are no load: 1"],
    ),
    "swf": (
        swf,
        [(f"1/{n}", "1", 0, 600, 1, 1) for n in range(4)] + [("3/0", "3", 60, 120, 1, 1024)],
        [(0, n, 50) for n in range(4)] + [(60, 4, 100)],
        ["jobs that never ran: 1"],
    ),
}


@pytest.fixture(params=CASES)
def imported(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, Trace]:
    """The small sample of a format, downloaded and imported."""
    form = request.param
    folder = tmp_path / form
    folder.mkdir()
    CASES[form][0](folder)
    import_trace(form, folder, tmp_path / "trace.npz", ImportOptions())
    return form, Trace(tmp_path / "trace.npz")


def test_a_public_trace_says_all_of_its_vms(imported: tuple[str, Trace]) -> None:
    form, trace = imported
    _, vms, changes, left_out = CASES[form]
    rows = zip(trace.vm, trace.owner, trace.start_s, trace.end_s, trace.cpu, trace.memory_mib, strict=True)
    assert [tuple(row) for row in rows] == vms
    found = [row for part in trace.changes(range(len(trace)), 1e9) for row in zip(*part, strict=True)]
    assert found == changes
    assert trace.notes == left_out


@pytest.mark.parametrize("form", CASES)
def test_what_is_no_such_trace_is_told(form: str, tmp_path: Path) -> None:
    with pytest.raises(InputError, match="has no file"):
        import_trace(form, tmp_path, tmp_path / "trace.npz", ImportOptions())
    assert not list(tmp_path.iterdir())


def test_a_download_that_was_cut_off_is_told(tmp_path: Path) -> None:
    azure(tmp_path)
    file = tmp_path / "readings" / "vm_cpu_readings-file-2-of-125.csv.gz"
    file.write_bytes(file.read_bytes()[:40])
    with pytest.raises(InputError, match=r"file-2-of-125.csv.gz: cannot read") as error:
        import_trace("azure-2017", tmp_path, tmp_path / "trace.npz", ImportOptions())
    assert "download it again" in error.value.hint


def test_a_table_of_ones_own_has_vms_of_any_name_and_size(tmp_path: Path) -> None:
    source, into = tmp_path / "load.csv", tmp_path / "mine.npz"
    rows = [
        "Time s;VM;Note;CPU pct;cpus;memory_mib;owner",
        "01.03.2024 12:00;web 1;;12,5;2;4096;anna",
        "01.03.2024 12:05;db;;50;;;",
        "01.03.2024 12:10;web 1;after a gap;7;;;",
    ]
    source.write_text("\r\n".join(rows))
    import_trace("csv", source, into, ImportOptions(memory_mib=1000))
    trace = Trace(into)
    vms = zip(trace.vm, trace.owner, trace.start_s, trace.end_s, trace.cpu, trace.memory_mib, strict=True)
    assert list(vms) == [("web 1", "anna", 0, ENDLESS, 2, 4096), ("db", "", 300, ENDLESS, 1, 1000)]
    changes = [row for part in trace.changes([0, 1], 1e6) for row in zip(*part, strict=True)]
    assert changes == [(0, 0, 12.5), (300, 1, 50), (600, 0, 7)]


@pytest.mark.parametrize(
    ("row", "says"),
    [
        ("0,web,250,4", "virtual CPUs"),
        ("0,web,,4", "leave the row out"),
        ("0,web,50,0", "above 0"),
        ("0,,50,4", "cell is empty"),
    ],
)
def test_a_table_that_cannot_be_meant_so_is_refused_with_its_line(
    tmp_path: Path, row: str, says: str
) -> None:
    source = tmp_path / "load.csv"
    source.write_text(f"time_s,vm,cpu_pct,cpus\n{row}\n")
    with pytest.raises(InputError) as caught:
        import_trace("csv", source, tmp_path / "mine.npz", ImportOptions())
    assert "load.csv:2: " in caught.value.message
    assert says in f"{caught.value.message} {caught.value.hint}"
