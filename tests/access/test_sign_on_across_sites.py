"""Single sign-on at the primary site paris, and changes of shared settings with `--site`."""

import threading
import time
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwt
from joserfc.jwk import ECKey
from msgspec.structs import replace

from lucos.access.cache import Cache
from lucos.access.forwarding.calls import call_site
from lucos.access.records import read_records
from lucos.agent.web import gate
from lucos.agent.web.logins import Logins
from lucos.api import requests as r
from lucos.api.auth.sessions import OidcFinish
from lucos.api.web import Credentials, Role, WebSettings
from lucos.common.errors import Forbidden
from lucos.control.context import Context, drop_event
from lucos.model.rules.script import RulesChange
from lucos.simulator.agent import create_keys
from lucos.sites.shared.changes import publish
from lucos.web.logins import code_flow
from support.cells.served import served_cells
from support.web.oidc_provider import KEY, Provider
from support.web_luc import LOOPBACK

pytestmark = pytest.mark.slow


@pytest.fixture
def cells(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("sso")) as served:
        yield served


@pytest.fixture
def log_in(cells, tmp_path):
    """Returns the context of a new session. `signed_by` and `altered` spoil what the site keeps."""

    async def session(site="paris", age_s=0, signed_by=KEY, **altered):
        agent, issued_s = cells.net[site], int(time.time()) - age_s
        client = (await read_records(agent)).access.oidc
        begun = code_flow.start(client.settings, "")
        query = dict(parse_qsl(urlsplit(begun.url).query))
        claims = {"iss": provider.url, "aud": "luc", "sub": "1", "iat": issued_s, "exp": time.time() + 300}
        claims |= {"nonce": query["nonce"], "groups": ["staff"], "name": "Anna B"}
        provider.documents["/token_endpoint"] = {"id_token": jwt.encode({"alg": "ES256"}, claims, KEY)}
        proved = code_flow.finish(client, OidcFinish("", begun.verifier, "code", query["state"]), "")
        kept = jwt.encode({"alg": "ES256"}, claims | {"exp": issued_s + 300}, signed_by)
        logins = Logins(agent, str(tmp_path / "gate"), WebSettings(1), Cache(lambda: read_records(agent)))
        secret = (await logins._by_oidc(replace(proved, id_token=kept, **altered))).secret
        records = await read_records(agent)
        caller = gate._caller(records._replace(settings=WebSettings(1)), Credentials(secret, ""), time.time())
        return Context(agent, gate.described(caller, records.access), drop_event)

    keys = create_keys(tmp_path, "provider", LOOPBACK)
    with Provider(SimpleNamespace(config=SimpleNamespace(security=keys), ca=tmp_path / "ca.pem")) as provider:
        threading.Thread(target=provider.serve_forever, args=(0.05,)).start()
        try:
            cells.paris.call(provider.enable, answer_timeout_s=None)
            yield lambda *args, **options: cells.run(session(*args, **options))
        finally:
            provider.shutdown()


def test_another_site_believes_the_provider_and_only_for_the_primary_site(cells, log_in):
    def who(context, site="lyon"):
        identity = cells.run(call_site(context, site, r.WhoAmI()))
        return identity.name, "govern" in identity.permissions

    anna = log_in(age_s=3600)
    assert who(anna) == who(anna) == who(log_in(groups=["admins"])) == (anna.caller.name, False)
    for spoilt in ({"signed_by": ECKey.generate_key()}, {"seed": b"x" * 32}, {"age_s": 13 * 3600}):
        with pytest.raises(Forbidden, match="ID token is not valid"):
            who(log_in(**spoilt))
    with pytest.raises(Forbidden, match="cannot change shared settings"):
        cells.run(publish(anna, "nothing", dict))
    with pytest.raises(Forbidden, match="cannot sign"):
        who(log_in("lyon"), "paris")
    cells.lyon.call(r.RevokeInSite(anna.caller.name))
    with pytest.raises(Forbidden, match="has ended"):
        who(anna)
    anna = log_in()
    cells.lyon.call(r.SiteLogin(cells.token))
    cells.lyon.call(r.PromoteSite(), answer_timeout_s=None)
    with pytest.raises(Forbidden, match="primary site"):
        who(anna)


def test_shared_settings_change_whichever_site_the_command_names(cells):
    def call(request):
        return cells.forwarded.call(request, answer_timeout_s=None)

    call(r.AddUser("bob", Role.OPERATE))
    call(r.SetQuota("bob", cpus=4))
    call(r.RemoveToken(call(r.CreateToken("spare", Role.LOOK)).secret))
    assert [it.name for it in cells.lyon.call(r.Users())] == ["bob"]
    proposal = call(r.PlanRules(change := RulesChange("fence($shop, $site.lyon);", "rules.plasma")))
    call(r.ApplyRules(change, proposal.revision, proposal.plan))
    assert "fence" in cells.lyon.call(r.ShowRules()).text
    assert "rules apply" in cells.paris.call(r.SiteSettings()).changes[-1]
