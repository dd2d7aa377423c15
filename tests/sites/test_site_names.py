"""A head office in paris types names that the shops in lyon and nantes have."""

import re

import pytest

from lucos.agent.catalog import TABLE
from lucos.api import Client, requests
from lucos.cli.main import main
from lucos.sites.names.memory import remember
from lucos.sites.names.search import FIND
from lucos.sites.names.subjects import WITH_FILE, naming_field
from support.cells.served import served_cells


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("names")) as served:
        served.run(served.net.create("nantes"))
        served.run(served.net.join("nantes"))
        served.run(served.net.exchange())
        yield served


@pytest.fixture
def luc(chain, monkeypatch, capfd):
    monkeypatch.setattr("lucos.sites.names.search.ANSWER_S", 60.0)
    monkeypatch.setattr("lucos.sites.names.routing.LOOKUP_S", 60.0)
    monkeypatch.setattr("lucos.sites.exchange.SUMMARY_AGE_S", 0.0)
    chain.paris.call(requests.SiteLogin(chain.token))

    def run(line, code=0, at="paris"):
        monkeypatch.setenv("LUC_SOCKET", str(chain.net[at].socket))
        with pytest.raises(SystemExit) as end:
            main(line.split())
        text = "".join(capfd.readouterr())
        assert end.value.code == code, text
        return text

    return run


def launch(luc, name, *sites):
    for site in sites:
        luc(f"launch mini {name} --memory 64m", at=site)


def test_each_operation_that_names_a_ve_a_vm_or_a_disk_finds_it():
    in_one_site = {
        "adopt": "names a domain of libvirt",
        "recover": "names a new disk",
        "disk": "is the form from before sites",
        "recoversite": "names its site",
        "planprune": "leads to a deletion in this site's target",
        **dict.fromkeys(("browsebackup", "readbackup"), "names a backup's id"),
        **dict.fromkeys(("sitevms", "vmwindow"), "filters a listing"),
    }
    naming = (it for it in TABLE if {"ve", "vm", "disk"} & {*it.__struct_fields__} and not TABLE[it].local)
    unrouted = {it.__name__.lower() for it in naming if not (naming_field(it) or it in WITH_FILE)}
    assert unrouted == in_one_site.keys()


@pytest.mark.slow
def test_commands_find_a_ve_that_no_summary_has_yet(chain, luc):
    launch(luc, "till", "lyon")
    for line in (
        "ps till",
        "set till --disk sales=1 --yes",
        "disk resize sales 2",
        "stop Till",
        "start till",
    ):
        assert "at the site lyon" in luc(line)
    luc("disk resize lyon/sales 3")
    assert "at the site lyon: cut the power" in luc("kill till", 2)
    for name in ("till", "lyon/till"):
        chain.paris.call(requests.Checkpoint(name))
        assert chain.paris.found_site == "lyon"
        assert chain.paris.call(requests.ShowOperation(chain.paris.operation_id)).op == "checkpoint"
    luc("site logout")
    assert "luc site login" in luc("stop till", 2)
    launch(luc, "till", "paris")
    assert "lyon" not in luc("stop till")


@pytest.mark.slow
def test_a_cut_or_an_older_release_hides_no_namesake(chain, luc, monkeypatch):
    launch(luc, "kiosk", "lyon", "nantes")
    launch(luc, "scale", "lyon")
    chain.run(chain.net.exchange())
    with chain.lyon_cut():
        assert "lyon/kiosk" in luc("stop kiosk", 2)
        assert "unreachable" in luc("stop scale", 4)
    monkeypatch.delitem(chain.net["lyon"].sites._handlers, FIND)
    assert "ambiguous" in luc("stop kiosk", 2)
    luc("stop scale")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "site", "typed"), [("a", "paris", "a"), ("b", "nantes", "nantes/b")])
def test_a_removal_typed_twice_spares_the_namesake(chain, luc, name, site, typed):
    launch(luc, name, site)
    launch(luc, f"lyon/{name}", "paris")
    luc(f"rm {typed} --yes")
    luc("trash purge --yes", at=site)
    luc(f"start lyon/{name}")
    for line in (f"rm {name} --yes", f"kill {name}.{name} --yes", f"rename {name} old --yes"):
        luc(line, 2)
    assert [row.state for row in chain.lyon.call(requests.Ps(name))] == ["running"]


@pytest.mark.slow
def test_a_file_or_a_deletion_follows_only_a_ve_that_came_from_this_site(chain, luc, tmp_path):
    (file := tmp_path / "f.luc").write_text('[ve]\nname = "cam"\nimage = "mini"\n[[vm]]\nname = "door"\n')
    luc(f"run {file}", at="lyon")
    chain.run(chain.net.exchange())
    luc("stop lyon/cam")
    assert "not lyon/cam" in luc(f"plan {file}")
    assert "write lyon/cam" in luc("rm cam --yes", 2)
    chain.run(remember(chain.net["paris"], ["cam"], ["lyon"]))  # as a migration does
    assert "at the site lyon" in luc(f"apply {file} --yes")
    with chain.lyon_cut():
        luc(f"apply {file} --yes", 4)
    luc("rm cam --yes")
    assert "at the site lyon" in luc("trash restore ve cam --yes")


@pytest.mark.slow
def test_the_head_office_runs_and_operates_ves_that_span_only_shops(chain, luc, tmp_path):
    Client(chain.net["lyon"].socket).call(requests.SiteLogin(chain.token))
    for name, site in (("ours", "paris"), ("theirs", "lyon")):
        vms = '[[vm]]\nname = "x"\n[[vm]]\nname = "y"\nsite = "nantes"\n'
        head = f'[ve]\nname = "{name}"\nimage = "mini"\nsites = ["lyon", "nantes"]\n'
        (file := tmp_path / "f.luc").write_text(head + vms)
        luc(f"run {file}", at=site)
        for line in ("checkpoint create {}", "stop {}", "set {} --cpu 2", "checkpoint restore {} --yes"):
            assert {*re.findall(rf"{name}\.([xy])", luc(line.format(name)))} == {"x", "y"}
        assert "at the site nantes" in luc(f"stop {name}.y")
    luc("clone ours twin")


@pytest.mark.slow
@pytest.mark.parametrize("namesake", [False, True])
def test_hints_work_as_printed(chain, luc, namesake):
    name = f"pos{namesake:d}"
    launch(luc, name, "lyon", *["paris"] * namesake)
    typed = f"lyon/{name}" if namesake else name
    luc(f"set {typed} --protect")
    luc(f"stop {typed}")
    for line, code, hint in (
        (f"reboot {typed}", 6, r"luc (.*?) boots it"),
        (f"checkpoint restore {typed} --yes", 2, r"luc (.*?) makes one"),
        (f"checkpoint restore {typed} --yes", 5, r"luc (.*?) lifts"),
    ):
        luc(re.search(hint, luc(line, code))[1])
    luc(f"checkpoint restore {typed} --yes")
    assert [row.state for row in chain.lyon.call(requests.Ps(name))] == ["running"]
    luc(re.search(r"luc (.*?) lists", luc("stop lyon", 2))[1])


@pytest.mark.slow
def test_the_hint_for_the_file_of_two_namesakes_can_be_typed(chain, luc, tmp_path):
    launch(luc, "oven", "lyon", "nantes")
    chain.run(remember(chain.net["paris"], ["oven"], ["lyon"]))
    (file := tmp_path / "oven.luc").write_text(luc("info lyon/oven --file"))
    assert "--site lyon after luc" in luc(f"plan {file}", 2)


@pytest.mark.slow
def test_a_change_by_a_short_name_is_refused_if_another_site_has_such_a_ve(chain, luc, tmp_path):
    (file := tmp_path / "f.luc").write_text('[ve]\nname = "desk"\nimage = "mini"\n[[vm]]\nname = "fax"\n')
    luc(f"run {file}")
    launch(luc, "fax", "lyon")
    chain.run(chain.net.exchange())
    with chain.lyon_cut():
        for line in (
            "kill fax --yes",
            "rm fax --yes",
            "stop fax",
            "set fax --cpu 2 --yes",
            "migrate fax nantes",
        ):
            assert "write desk.fax or lyon/fax" in luc(line, 2), line
        assert "running" in luc("info fax")
        luc("stop desk.fax")
        luc("start paris/fax")
    luc("stop lyon/fax")
