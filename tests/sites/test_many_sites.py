"""The head office in paris commands its shops in lyon and nice."""

import io
import json
import re
import threading

import pytest

from lucos.api import Client
from lucos.api import requests as r
from lucos.cli.main import main
from lucos.cli.site_runs import Batch, Question, Status, current_run
from support.cells.served import served_cells


@pytest.fixture(scope="module")
def chain(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("cells")) as served:
        served.run(served.net.join("nice"))
        served.paris.call(r.TagSites("lyon,nice", ("shop",)))
        for site in ("lyon", "nice"):
            Client(served.paris.path, site).call(r.Launch("mini", "till", memory_mib=64, tags=("pos",)))
        served.run(served.net.exchange())
        yield served


@pytest.fixture
def luc(chain, monkeypatch, capfd):
    monkeypatch.setenv("LUC_SOCKET", chain.paris.path)
    monkeypatch.setattr("lucos.agent.operations.access.other_sites.ANSWER_S", 60.0)
    monkeypatch.setattr("lucos.sites.names.search.ANSWER_S", 60.0)
    monkeypatch.setattr("lucos.sites.exchange.FRESH_AGE_S", 0.0)
    chain.paris.call(r.SiteLogin(chain.token))

    def run(line, code=0, piped="", typed=""):
        stdin = io.TextIOWrapper(io.BytesIO((piped or typed).encode()))
        stdin.isatty = lambda: bool(typed)
        monkeypatch.setattr("sys.stdin", stdin)
        with pytest.raises(SystemExit) as end:
            main(line.split())
        out, err = capfd.readouterr()
        assert end.value.code == code, out + err
        return json.loads(out) if "json" in line else out + err

    return run


def states(luc, ve="till"):
    return {row["ve"]: row["state"] for row in luc(f"--site all ps -a {ve} --format json")}


def test_tags_are_added_listed_and_removed(luc):
    assert re.search(r"lyon +pilot,shop", luc("site tag lyon,paris pilot"))
    rows = luc("--site tag:pilot site ls --format json")
    assert {row["name"]: row["tags"] for row in rows} == {"lyon": ["pilot", "shop"], "paris": ["pilot"]}
    luc("site tag tag:pilot --remove pilot")
    assert "pilot" not in luc("site ls")


def test_invitation_and_join_name_the_tags(chain, luc, monkeypatch):
    monkeypatch.setattr("lucos.agent.admin.init_site", lambda *_: str(chain.net["nice"].socket))
    monkeypatch.setattr("lucos.cli.commands.hosts.setup._check", lambda: None)
    for site in ("paris", "nice"):
        chain.run(chain.net.invite(site))
    text = luc("cluster invite --site nice --autonomous --tag shop")
    assert "is tagged shop" in text
    join = re.search(r"luc (join .*)", text)[1]
    assert "its tags: shop" in luc(f"{join} --tag shop")
    assert "luc site tag nice office" in luc(f"{join} --tag office", 5)


def test_tables_merge_and_advice_keeps_the_selector(luc):
    text = luc("--site tag:shop checkpoint create till")
    assert re.search(r"SITE +VM.*\nlyon +till.till +ok.*\nnice +till.till +ok", text)
    assert "luc --site tag:shop checkpoint restore till" in text
    found = luc("--site all checkpoint ls --format json")
    assert [(it["site"], len(it["result"])) for it in found] == [("lyon", 1), ("nice", 1), ("paris", 0)]


def test_a_cut_shop_stops_no_other_and_the_hint_finishes_the_work(chain, luc):
    with chain.lyon_cut():
        text = luc("--site tag:shop pause till", 4)
        assert re.search(r"lyon +till.till +running.* ago\nnice +till.till +paused", luc("--site all ps"))
    luc(re.search(r"for the rest: luc (--site lyon .*)", text)[1])
    assert states(luc) == {"lyon/till": "paused", "nice/till": "paused"}
    assert "done in 2 of 3 sites; failed: paris" in luc("--site all resume till", 6)


def test_one_answer_decides_for_all_sites(luc):
    luc("--site all launch mini old --memory 64m")
    assert "--yes" in luc("--site tag:shop rm old", 2)
    assert "lyon, nice: delete old" in luc("--site tag:shop rm old", 1, typed="n\n")
    assert len(states(luc, "old")) == 3
    assert luc("--site tag:shop rm old", typed="y\n").count("[y/N]") == 1
    assert states(luc, "old") == {"old": "running"}


def test_without_a_login_listings_work_and_no_site_changes(luc):
    luc("site logout")
    assert "luc site login" in luc("--site all launch mini half --memory 64m", 5)
    assert "half" not in luc("--site all ve ls")
    assert "lyon" not in luc("--site nice,paris host ls")


def test_each_site_gets_the_piped_input(luc, monkeypatch):
    def ssh(client, *_):
        return ["sh", "-c", f"cat; echo {client.site}; test {client.site} = lyon || exit 4"]

    monkeypatch.setattr("lucos.cli.commands.guests.ssh_forward.ssh_command", ssh)
    text = luc("--site tag:shop ssh till sh", 6, piped="hello ")
    assert all(part in text for part in ("lyon: hello lyon", "nice: hello nice", "nice: exit code 4"))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("--site lyon,nise pause till", "did you mean nice?"),
        ("--site shop pause till", "did you mean tag:shop?"),
        ("--site tag:shops ps", "did you mean tag:shop?"),
        ("--site all pause lyon/till", "two sites"),
        ("--site all console till", "luc --site SITE console till"),
        ("--site all ssh till", "interactive"),
        ("--site all events -f", "never ends"),
        ("--site all cp till:/etc/hosts .", "local files"),
        ("--site all site promote --yes", "only once"),
        ("--site tag:shop user add bob", "leave out --site"),
        ("--site tag:shop backup target withdraw office", "leave out --site"),
        ("--site all backup target add office /nonexistent/b --for-sites all", "only once"),
        ("cluster join h1 TOKEN --tag shop", "--autonomous"),
        ("pause till", "add --site tag:shop after luc"),
        ("stop --tag none", "none"),
        ("cluster invite --tag shop", "--autonomous"),
    ],
)
def test_refusals(luc, line, said):
    assert said in luc(line, 2)


def test_a_tag_acts_where_ps_lists_it(chain, luc):
    listed = [row["id"] for row in luc("ps --tag pos --format json")]
    assert [row["vm"] for row in luc("pause --tag pos --format json")] == listed != []
    with chain.lyon_cut():
        assert re.search(r"lyon/till +failed.*unreachable", luc("resume --tag pos", 6))
    assert states(luc) == {"lyon/till": "paused", "nice/till": "running"}
    luc("--site lyon resume --tag pos")


def test_rm_by_tag_deletes_only_what_was_confirmed(chain, luc):
    luc("--site all launch mini demo --memory 64m --tag demo")
    text = luc("rm --tag demo --yes")
    assert "leaves out lyon/demo, nice/demo" in text
    assert "selected: lyon" not in text
    assert "luc --site tag:shop rm --tag demo --keep-disks" in luc("rm --tag demo --keep-disks --yes", 2)
    assert [*states(luc, "demo")] == ["lyon/demo", "nice/demo"]
    outcomes = chain.paris.call(r.Delete(tags=("demo",), confirmed=("lyon/other", "nice/demo")))
    assert [it.vm for it in outcomes if not it.ok] == ["lyon/demo"] == [*states(luc, "demo")]
    assert "selected: lyon/demo" in luc("rm --tag demo", typed="y\n")
    assert "demo" not in luc("ve ls")


def test_ctrl_c_names_the_sites_that_have_not_started(luc, monkeypatch):
    def interrupted(batch, *_):
        batch.runs[0].status = Status.INTERRUPTED
        raise KeyboardInterrupt

    monkeypatch.setattr(Batch, "run", interrupted)
    assert "luc --site nice,paris reboot till" in luc("--site all reboot till", 130)


def test_lost_sites_starve_nobody_and_more_sites_than_turns_share_a_question():
    lost, shops, asked = ["a", "b", "c"], [f"shop{n}" for n in range(200)], []
    reached, all_reached = [], threading.Event()

    def command():
        if (run := current_run()).site in lost:
            assert all_reached.wait(60)
            return
        reached.append(run.site)
        if len(reached) == len(shops):
            all_reached.set()
        assert run.ask(Question("sure?"))

    (batch := Batch(lost + shops, lost, 2)).run(command, lambda questions: not asked.append([*questions]))
    assert asked == [shops]
    assert {run.status for run in batch.runs} == {"ok"}
