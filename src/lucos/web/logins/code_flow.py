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
from lucos.api.auth.sessions import OidcClient, OidcFinish, OidcProved, OidcRedirection, OidcSettings, SignOn
from lucos.api.auth.signing import public_key_of, seed_of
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
        "nonce": _nonce(public_key_of(_seed(settings, verifier))),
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
    id_token, seed = str(tokens.get("id_token")), _seed(settings, form.verifier)
    claims = _claims(settings, id_token, keys, public_key_of(seed), CLOCK_SKEW_S)
    if settings.groups_claim not in claims and provider.userinfo_endpoint:
        more = fetch(settings, provider.userinfo_endpoint, Json, f"Bearer {tokens.get('access_token')}")
        if more.get("sub") != claims["sub"]:
            raise _invalid("its user info is of another subject")
        claims = more | claims
    name = claims.get("preferred_username") or claims.get("email") or claims.get("name") or ""
    groups = _groups(settings, claims)
    return OidcProved(address, settings, str(claims["sub"]), str(name), groups, id_token, seed)


def verify_sign_on(
    settings: OidcSettings, sign_on: SignOn, name: str, valid_s: float
) -> tuple[OidcProved, float]:
    """Check a login at another site. Also returns the end of its session, which outlasts the ID token."""
    keys = fetch(settings, discover(settings).jwks_uri, Json)
    claims = _claims(settings, sign_on.id_token, keys, sign_on.public_key, int(valid_s))
    if settings.groups_claim not in claims:
        why = f"the provider's ID token lacks the claim {settings.groups_claim}, which other sites need"
        raise Unauthenticated(why, hint="add the claim to ID tokens at the provider, and log in again")
    proved = OidcProved("", settings, str(claims["sub"]), name, _groups(settings, claims))
    return proved, claims["iat"] + valid_s


def _groups(settings: OidcSettings, claims: Json) -> list[str]:
    told, elsewhere = claims.get(settings.groups_claim), claims.get("_claim_names")
    if told is None and isinstance(elsewhere, dict) and settings.groups_claim in elsewhere:
        raise Unauthenticated(
            f"the provider left out the claim {settings.groups_claim}, as Entra ID does above 200 groups",
            hint="an admin of the provider limits the claim to the groups assigned to the application",
        )
    return [each for each in (told if isinstance(told, list) else [told]) if isinstance(each, str)]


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


def _claims(settings: OidcSettings, id_token: str, keys: Any, public_key: bytes, leeway_s: int) -> Json:
    wanted = jwt.JWTClaimsRegistry(
        leeway=leeway_s,
        iss={"essential": True, "value": settings.issuer},
        aud={"essential": True, "value": settings.client_id},
        azp={"value": settings.client_id},
        nonce={"essential": True, "value": _nonce(public_key)},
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


def _seed(settings: OidcSettings, verifier: str) -> bytes:
    return seed_of(_derived(settings, verifier, "key"))


def _nonce(public_key: bytes) -> str:
    return _s256(f"luc sign-on {public_key.hex()}")


def _derived(settings: OidcSettings, verifier: str, purpose: str) -> str:
    return _s256(f"{verifier} {settings.issuer} {purpose}")


def _s256(text: str) -> str:
    return base64.urlsafe_b64encode(sha256(text.encode()).digest()).decode().rstrip("=")
