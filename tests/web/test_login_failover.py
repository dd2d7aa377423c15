"""After `luc login`, commands use another host if theirs is gone."""

from __future__ import annotations

import dataclasses

import pytest

from lucos.agent.catalog import TABLE
from lucos.api import Client, requests
from lucos.api.auth.sessions import PasswordLogin
from lucos.api.login import SavedLogin, read_login, save_login, update_login
from lucos.api.remote import end_session, open_session
from lucos.api.web import Role, WebHost
from lucos.common.errors import LucError, Unreachable

pytestmark = pytest.mark.slow


@pytest.fixture
def serve(luc, tmp_path, monkeypatch):
    def replace_handler(kind, handler):
        monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=handler))

    async def hosts(_context, _request, url=luc.url):
        return [WebHost("h1", url)]

    monkeypatch.setenv("LUC_LOGIN", str(tmp_path / "login.json"))
    replace_handler(requests.WebHosts, hosts)
    return replace_handler


def test_a_session_continues_and_ends_on_another_host(luc, serve):
    luc.user("anna", Role.LOOK, password := "a long enough password")
    with luc.server_in_thread():
        client = Client(luc.url)
        save_login(open_session(SavedLogin(luc.url, "", luc.ca.read_text()), PasswordLogin("anna", password)))
        client.call(requests.WhoAmI())
    assert client.call(requests.WhoAmI()).name == "anna"
    assert read_login().active == luc.url
    update_login(read_login(), active="")
    end_session(read_login())
    with pytest.raises(LucError) as refused:
        client.call(requests.WhoAmI())
    assert not isinstance(refused.value, Unreachable)


def test_a_change_whose_answer_is_lost_is_not_sent_again(luc, govern, serve):
    async def undrain(_context, request):
        applied.append(request.node)
        client.hang_up()

    serve(requests.Undrain, undrain)
    with luc.server_in_thread():
        client, applied = Client(luc.url), []
        save_login(SavedLogin(luc.url, govern, luc.ca.read_text()))
        with pytest.raises(Unreachable):
            client.call(requests.Undrain("h2"))
    assert read_login().spares
    assert applied == ["h2"]
