"""The authorization code flow of OpenID Connect. Functions block.

State, nonce and the PKCE verifier are derived from one secret that the browser keeps. So hosts keep no state
for unauthenticated clients, and any host can finish a login.
"""

from __future__ import annotations

import base64
import hmac
import secrets
from hashlib import sha256
from typing import Any
from urllib.parse import quote, urlencode

from joserfc import jws, jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet

from lucos.api.auth.oidc import Provider, discover, fetch
from lucos.api.auth.sessions import OidcClient, OidcFinish, OidcProved, OidcRedirection, OidcSettings
from lucos.common.errors import Unauthenticated

ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)]
CLOCK_SKEW_S = 60

Json = dict[str, Any]


def start(settings: OidcSettings, redirect_uri: str) -> OidcRedirection:
    verifier, endpoint = secrets.token_urlsafe(32), discover(settings).authorization_endpoint
    query = {
        "response_type": "code",
        "client_id": settings.client_id,
        "redirect_uri": redirect_uri,
        "scope": " ".join(dict.fromkeys(("openid", *settings.scopes))),
        "state": _derived(settings, verifier, "state"),
        "nonce": _derived(settings, verifier, "nonce"),
        "code_challenge": _s256(_derived(settings, verifier, "pkce")),
        "code_challenge_method": "S256",
    }
    return OidcRedirection(endpoint + ("&" if "?" in endpoint else "?") + urlencode(query), verifier)


def finish(client: OidcClient, form: OidcFinish, address: str) -> OidcProved:
    settings = client.settings
    if not hmac.compare_digest(form.state.encode(), _derived(settings, form.verifier, "state").encode()):
        raise Unauthenticated("this login was not begun in this tab of the browser", hint="log in again")
    provider = discover(settings)
    tokens = _redeem(client, provider, form)
    keys = fetch(settings, provider.jwks_uri, Json)
    claims = _claims(settings, str(tokens.get("id_token")), keys, _derived(settings, form.verifier, "nonce"))
    if settings.groups_claim not in claims and provider.userinfo_endpoint:
        more = fetch(settings, provider.userinfo_endpoint, Json, f"Bearer {tokens.get('access_token')}")
        if more.get("sub") != claims["sub"]:
            raise _invalid("its user info is of another subject")
        claims = more | claims
    told = claims.get(settings.groups_claim)
    groups = [each for each in (told if isinstance(told, list) else [told]) if isinstance(each, str)]
    name = claims.get("preferred_username") or claims.get("email") or claims.get("name") or ""
    return OidcProved(address, settings, str(claims["sub"]), str(name), groups)


def _redeem(client: OidcClient, provider: Provider, form: OidcFinish) -> Json:
    settings, authorization = client.settings, ""
    fields = {
        "grant_type": "authorization_code",
        "code": form.code,
        "redirect_uri": form.redirect_uri,
        "code_verifier": _derived(settings, form.verifier, "pkce"),
    }
    if not client.secret:
        fields["client_id"] = settings.client_id
    elif "client_secret_basic" in provider.token_endpoint_auth_methods_supported:
        pair = f"{quote(settings.client_id, safe='')}:{quote(client.secret, safe='')}"
        authorization = f"Basic {base64.b64encode(pair.encode()).decode()}"
    else:
        fields |= {"client_id": settings.client_id, "client_secret": client.secret}
    return fetch(settings, provider.token_endpoint, Json, authorization, fields)


def _claims(settings: OidcSettings, id_token: str, keys: Any, nonce: str) -> Json:
    wanted = jwt.JWTClaimsRegistry(
        leeway=CLOCK_SKEW_S,
        iss={"essential": True, "value": settings.issuer},
        aud={"essential": True, "value": settings.client_id},
        azp={"value": settings.client_id},
        nonce={"essential": True, "value": nonce},
        sub={"essential": True},
        exp={"essential": True},
        iat={"essential": True},
    )
    registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    try:
        signing = [key for key in keys["keys"] if key["kty"] in ("RSA", "EC") and key.get("use") != "enc"]
        claims = jwt.decode(id_token, KeySet.import_key_set({"keys": signing}), registry=registry).claims
        wanted.validate(claims)
    except JoseError as error:
        raise _invalid(str(error)[:200].rstrip(": ")) from None
    except (ValueError, KeyError, TypeError):
        raise _invalid("it or its key cannot be read") from None
    return claims


def _invalid(why: str) -> Unauthenticated:
    hint = "compare the clocks, and luc web oidc show with the provider's settings"
    return Unauthenticated(f"the provider's ID token is not valid: {why}", hint=hint)


def _derived(settings: OidcSettings, verifier: str, purpose: str) -> str:
    return _s256(f"{verifier} {settings.issuer} {purpose}")


def _s256(text: str) -> str:
    return base64.urlsafe_b64encode(sha256(text.encode()).digest()).decode().rstrip("=")
