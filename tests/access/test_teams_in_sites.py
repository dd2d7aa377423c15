"""Groups and second factors by commands, over HTTPS, in the autonomous sites paris and lyon."""

import io
import time
from types import SimpleNamespace

import pytest

from lucos.access import second_factor
from lucos.access.records import ACCESS
from lucos.api import passwords
from lucos.api import requests as r
from lucos.api.auth import totp
from lucos.cli.main import main
from support.cells.served import served_cells
from support.web.owners import add_image

pytestmark = pytest.mark.slow
PASSWORD, SECRET = "seven green bottles\n", totp.new_secret()


@pytest.fixture
def cells(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("cells")) as served:
        served.url = served.serve_https()
        served.login = f"login {served.url} --user anna --ca {served.net['paris'].config.security.ca}"
        yield served


@pytest.fixture
def luc(cells, monkeypatch, capfd, tmp_path):
    def run(where, line, stdin="", code=0):
        monkeypatch.setenv("LUC_SOCKET", cells.url if where == "laptop" else getattr(cells, where).path)
        monkeypatch.setattr("sys.stdin", io.StringIO(stdin))
        with pytest.raises(SystemExit) as end:
            main(line.split())
        printed = "".join(capfd.readouterr())
        assert end.value.code == code, printed
        return printed

    monkeypatch.setenv("LUC_LOGIN", str(tmp_path / "login.json"))
    run("paris", "user add anna --role operator")
    run("paris", "user password anna", PASSWORD)
    run("laptop", cells.login, PASSWORD)
    return run


def test_a_group_is_shared_and_a_lost_removal_stays_in_force(cells, luc):
    add_image(cells.net["lyon"].config, "mini", tags=["shared"])
    luc("paris", "group add web --member anna")
    for owner in ("anna", "group:web"):
        luc("paris", f"quota set {owner}")
    assert "anna" in luc("lyon", "group ls")
    assert "cannot act for group:ops" in luc("laptop", "ps --owner group:ops", code=5)
    luc("laptop", "--site lyon launch mini shop --memory 64m --owner group:web --tag web")
    luc("paris", "site ls")
    assert "lyon/shop" in luc("laptop", "checkpoint create --tag web")
    luc("laptop", "stop lyon/shop")
    assert [row.owner for row in cells.lyon.call(r.Ves())] == ["group:web"]
    assert "launch" in luc("laptop", "--site lyon operation ls")
    assert luc("paris", "group set web --remove anna")
    luc("laptop", "start lyon/shop", code=2)
    assert "launch" not in luc("laptop", "--site lyon operation ls")

    luc("paris", "group set web --add anna")
    cells.lyon.call(r.SiteLogin(cells.token))
    with cells.lyon_cut():
        assert "not confirmed by lyon" in luc("paris", "group set web --remove anna")
        luc("lyon", "site promote --yes")
    assert cells.paris.call(r.SiteSettings()).revoked == ("anna",)


def test_every_use_of_a_password_needs_a_new_code(cells, luc, monkeypatch):
    def code(after_s=totp.STEP_S):
        clock.now_s += after_s
        return f"{totp.code_at(SECRET, clock.now_s)}\n"

    clock = SimpleNamespace(now_s=time.time(), time=lambda: clock.now_s)
    monkeypatch.setattr(second_factor, "time", clock)
    monkeypatch.setattr(second_factor, "SITES_S", 60.0)
    monkeypatch.setattr(second_factor, "FREE_GUESSES", 2)
    monkeypatch.setattr(totp, "new_secret", lambda: SECRET)
    on_host = "site login --user anna"
    luc("lyon", on_host, PASSWORD)
    assert "code is wrong" in luc("laptop", "user totp", PASSWORD + "1\n", 5)
    assert "totp" not in luc("paris", "user ls")
    assert SECRET in luc("laptop", "user totp", PASSWORD + code())
    assert "password+totp" in luc("lyon", "user ls")
    assert "has changed" in luc("lyon", "--site paris ps", code=5)
    stored = cells.run(ACCESS.get(cells.net["paris"])).users["anna"].password_hash
    assert not passwords.matches(PASSWORD.strip(), stored), "a host of 0.3.0 checks just this"

    for where, line in (("laptop", cells.login), ("lyon", on_host)):
        assert "also needs the code" in luc(where, line, PASSWORD, 5)
        assert "already used" in luc(where, line, PASSWORD + code(0), 5)
        luc(where, line, PASSWORD + code())
    assert "also needs the code" in luc("laptop", "user password", PASSWORD * 2, 5)
    assert "also needs the code" in luc("laptop", "user totp --remove", PASSWORD, 5)
    luc("laptop", "user password", PASSWORD * 2 + code())
    luc("paris", "user password anna", PASSWORD)

    with cells.lyon_cut():
        for _ in range(2):
            assert "code is wrong" in luc("lyon", on_host, PASSWORD + "é\n", 5)
        assert "2 wrong codes" in luc("lyon", on_host, PASSWORD + code(29), 5)
        luc("lyon", on_host, PASSWORD + code(2))
    assert "already used" in luc("laptop", cells.login, PASSWORD + code(0), 5)
    luc("paris", "user totp anna --remove")
    luc("laptop", cells.login, PASSWORD)
    with cells.lyon_cut():
        assert "may work in lyon" in luc("laptop", "user totp", PASSWORD + code())
    assert SECRET not in luc("paris", "site settings --format json")
