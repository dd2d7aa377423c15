"""Every route with every role; the lives of tokens and users; the audit trail."""

from __future__ import annotations

import dataclasses
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from lucos.access import audit
from lucos.access.owners.rules import Rule
from lucos.access.records import ACCESS
from lucos.agent.catalog import TABLE
from lucos.agent.web import gate
from lucos.agent.web.service import offers
from lucos.api import passwords, requests
from lucos.api.login import SavedLogin
from lucos.api.remote import open_remote
from lucos.api.requests import REQUESTS
from lucos.api.web import AuditRow, Role
from lucos.backups.control import cluster_backup
from lucos.common.errors import AlreadyExists, InputError, Refused, Unauthenticated, Unreachable
from lucos.common.jsonlines import LineReader, encode_line
from lucos.lab.processes import PATIENCE_S
from lucos.web.endpoints import endpoints_of
from support.web_luc import WebLuc

# Written out, so that a new operation reaches this role only on purpose.
OF_LOOK = """
    devices lans pools sitenodes siteves sitevms siteimages sources
    backups checkpoints diffimages disks events exposure findimage history imageinfo images imageversions info
    hostpowerstatus
    getsettings energy energyhistory
    keys losses near nodes operations orphans ping planprune ps queue readevents releases schedules
    showoperation showrules targets ves waitoperation whoami alerts receivers metrics scrapetargets
    sitemetrics sitescrapetargets offers selectsites rollouts showrollout
    webhosts overview vmwindow hostwindow loadhistory quotas usage usagecsv sitels powersaving
""".split()  # noqa: SIM905
OF_OPERATE = """
    siteves sitevms siteimages addsite dropsite sources fetchimage
    backups prunebackups readbackup restorebackup runbackup schedules targets verifybackups
    apply attachdisk cancel canceloperation cdrom checkpoint checkpoints cloneimage connect console createdisk
    clone createtemplate
    delete deletedisk deleteimage deploy detachdisk diffimages discard disks download events exec exportimage
    edit getsettings
    findimage forget history imageinfo images imageversions importimage info kill launch load login near
    operations pause ping plan ps purge queue readevents reboot recover resizedisk restore resume revertdisk
    revertimage run screen showoperation snapshotdisk start stop store submit suspend tagdisk tagimage tagve
    tagversion undo upload ves waitoperation whoami workload offerimage pullimage
    rename
    webhosts overview vmwindow hostwindow loadhistory quotas usage usagecsv
""".split()  # noqa: SIM905
OF_LOOK += ["capacity", "deletions"]
OF_OPERATE += ["deletions", "protectve", "selectsites"]
OF_HOSTS = "depart evacuate installpackage leadupgrade leave reboothost restoreluc sendpackage".split()  # noqa: SIM905
OF_HOSTS += ["passwordsalt", "sitejoin", "sitelogin", "sitelogout", "followsite", "resetsiteadmin"]
OF_HOSTS += ["sitestoupgrade", "showpackage", "stagepackage", "passpackage"]
OF_HOSTS += ["plansplit", "splitsite", "showsplit", "abortsplit", "admitsite"]
OF_HOSTS += ["getpart", "planpart", "recordpart", "applypart", "detachpart", "holdstandby"]
OF_HOSTS += ["offerstandby", "confirmstandby", "listcopies", "recovercopy", "returncopy", "takeovercopy"]
OF_HOSTS += ["describepart", "checkpart", "sendpart", "renamepart", "clonepart", "plancopy"]
REACHED = "the handler was reached"


def least(kind: inspect.Type) -> Any:
    """A value of this type."""
    match kind:
        case inspect.Metadata():
            return least(kind.type)
        case inspect.StructType():
            return {field.encode_name: least(field.type) for field in kind.fields if field.required}
        case inspect.EnumType():
            return next(iter(kind.cls)).value
        case inspect.LiteralType():
            return kind.values[0]
        case inspect.UnionType():
            return least(kind.types[0])
        case inspect.IntType() | inspect.FloatType():
            return 1
        case inspect.BoolType():
            return True
        case inspect.CollectionType():
            return [least(kind.item_type) for _ in range(kind.min_length or 0)]
        case inspect.DictType():
            return {"abcd": least(kind.value_type)}
    return "abcd"


def by_tunnel(luc: WebLuc, token: str, op: str, args: object) -> Any:
    with closing(open_remote(SavedLogin(luc.url, token, luc.ca.read_text()))) as line:
        line.settimeout(PATIENCE_S)
        line.sendall(encode_line({"op": op, "args": args}))
        return msgspec.json.decode(LineReader(line).read())


def test_every_operation_with_every_role(
    luc: WebLuc, look: str, govern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def handler(_context: object, _request: object) -> None:
        raise Refused(REACHED)

    operate = luc.token("operator", Role.OPERATE)
    luc.root.call(requests.SetQuota("token:operator"), answer_timeout_s=None)
    for kind, entry in TABLE.items():
        if isinstance(owners := entry.owners, Rule):  # test_confinement.py has the names of objects
            owners = Rule(dict.fromkeys(owners.arguments, handler), handler)
        monkeypatch.setitem(TABLE, kind, dataclasses.replace(entry, handler=handler, owners=owners))
    endpoints = {each.offer.op: each for each in endpoints_of(offers())}
    paths = luc.http(look, "/openapi.json").body["paths"]
    assert {path for path in paths if path.startswith("/v1/")} == {each.path for each in endpoints.values()}

    def check(number: int, op: str) -> None:
        args = least(inspect.type_info(REQUESTS[op]))
        if op == "setpassword":
            args["password_hash"] = passwords.hashed("twelve letters")
        source = f"127.1.{number // 250}.{number % 250 + 1}"  # each address has a rate of its own
        allowed = {look: op in OF_LOOK, operate: op in OF_OPERATE, govern: op not in OF_HOSTS}
        if op not in endpoints:
            assert luc.http(govern, f"/v1/{op}", args, source=source).status == 404
            for token in allowed:
                error = by_tunnel(luc, token, op, args)["error"]
                assert error.get("cause", error["message"]) == (REACHED if allowed[token] else "Forbidden"), (
                    op
                )
            return
        path, body = endpoints[op].path, args
        if endpoints[op].method == "GET":
            path, body = path + "?" + "&".join(f"{name}={value}" for name, value in args.items()), None
        for token in (look[:-1] + "x", *allowed):
            answer = luc.http(token, path, body, source=source, Prefer="wait=60")
            wanted = 401 if token not in allowed else 409 if allowed[token] else 403
            assert (answer.status, REACHED in str(answer.body)) == (wanted, wanted == 409), (op, answer.body)

    with ThreadPoolExecutor(8) as threads:
        for checked in [threads.submit(check, *each) for each in enumerate(REQUESTS)]:
            checked.result()
    assert luc.http("", "/openapi.json", source="127.0.2.5").status == 401


def test_a_token_works_until_it_is_withdrawn_and_is_kept_nowhere(
    luc: WebLuc, govern: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    made = luc.http(govern, "/v1/createtoken", {"name": "brief"}, Idempotency_Key="brief").body["result"]
    secret = made["secret"]
    assert (made["token"]["role"], made["token"]["by"]) == ("look", "token:governor")
    assert luc.http(secret, "/v1/whoami").body["result"]["name"] == "token:brief"
    with pytest.raises(AlreadyExists):
        luc.token("brief")
    stored = b"".join(record.value for record in luc.luc.registry.records.values())
    assert luc.http(govern, "/v1/removetoken", {"name": secret}, Prefer="wait=60").status == 200
    assert luc.http(govern, "/v1/removetoken", {"name": secret}, Prefer="wait=60").status == 404
    assert luc.http(secret, "/v1/whoami", source="127.0.2.1").status == 401
    stored += b"".join(record.value for record in luc.luc.registry.records.values())
    stored += b"".join(path.read_bytes() for path in luc.folder.glob("audit*")) + caplog.text.encode()
    assert b"brief" in stored
    assert secret[-40:].encode() not in stored
    assert govern[-40:].encode() not in stored


def test_a_token_expires(luc: WebLuc) -> None:
    answer = luc.http(luc.token("old", valid_s=1e-6), "/v1/whoami", source="127.0.2.2")
    assert (answer.status, answer.body["error"]["message"]) == (401, "the token old has expired")


def test_a_token_may_do_no_more_than_its_user_and_goes_with_the_user(luc: WebLuc) -> None:
    def may(token: str) -> list[str]:
        return list(luc.http(token, "/v1/whoami").body["result"]["permissions"])

    luc.root.call(requests.AddUser("anna", Role.GOVERN))
    full, less = luc.token("anna-full", user="anna"), luc.token("anna-less", Role.LOOK, user="anna")
    assert (may(full), may(less)) == (["look", "operate", "govern"], ["look"])
    assert luc.http(full, "/v1/whoami").body["result"]["name"] == "anna"
    luc.root.call(requests.SetRole("Anna", Role.LOOK))
    assert may(full) == ["look"]
    with pytest.raises(Refused, match="anna has the role viewer"):
        luc.token("anna-more", Role.GOVERN, user="anna")
    warnings = []
    luc.root.call(requests.SetRole("anna", Role.OPERATE), on_event=warnings.append)
    assert any("no rights now: anna-less;" in event.text for event in warnings)
    with pytest.raises(Refused, match="anna has the role operator") as refused:
        luc.token("anna-sees-all", Role.LOOK, user="anna")
    assert "luc user role" not in refused.value.hint
    luc.root.call(requests.RemoveUser("anna"))
    luc.root.call(requests.AddUser("anna", Role.GOVERN))
    assert luc.http(full, "/v1/whoami", source="127.0.2.3").status == 401
    with pytest.raises(InputError):
        luc.root.call(requests.AddUser("root"))


def test_a_withdrawn_token_loses_its_connections(luc: WebLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "RECHECK_S", 0.1)
    login = SavedLogin(luc.url, luc.token("follower"), luc.ca.read_text())
    with closing(open_remote(login)) as line:
        line.settimeout(PATIENCE_S)
        line.sendall(encode_line({"op": "events", "args": {"follow": True, "limit": 0}}))
        luc.root.call(requests.RemoveToken("follower"))
        assert line.recv(1) == b""
    with pytest.raises(Refused, match="revoked"):
        open_remote(login)


def test_without_the_registry_no_token_works(luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def silent(_: object) -> None:
        raise Unreachable("registry: no answer")

    assert luc.http(look, "/v1/ping").status == 200
    monkeypatch.setattr(gate, "read_records", silent)
    assert luc.http(look, "/v1/ping").status == 503


def test_the_audit_trail_has_changes_and_refusals(luc: WebLuc, look: str, govern: str) -> None:
    since_s = time.time()
    luc.root.call(requests.AddUser("bob"))
    luc.http(look, "/v1/ps")
    luc.http(look, "/v1/kill", {"target": "shop"})
    luc.http("luc_wrong", "/v1/ps", source="127.0.2.4")
    done = luc.http(govern, "/v1/removeuser", {"name": "bob"}, Prefer="wait=60").body
    luc.http(govern, "/v1/removeuser", {"name": "bob"}, Prefer="wait=60")
    answer = luc.http(govern, f"/v1/audit?since_s={since_s}").body
    rows = msgspec.convert(answer["result"], list[AuditRow])
    assert [(row.token, row.address, row.op, row.subject, row.result) for row in rows] == [
        ("", "", "adduser", "bob", "done"),
        ("looker", "127.0.0.1", "kill", "shop", "Forbidden"),
        ("", "127.0.2.4", "", "", Unauthenticated.cause),
        ("governor", "127.0.0.1", "removeuser", "bob", "done"),
        ("governor", "127.0.0.1", "removeuser", "bob", "UnknownObject"),
    ]
    assert rows[3].operation == done["operation"]
    assert answer["warnings"] == ["no answer from h2: this list is incomplete"]
    assert luc.root.call(requests.Audit(since_s, caller="looker")) == [rows[1]]


def test_without_its_audit_trail_only_root_changes_something(
    luc: WebLuc, govern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "ADMITTED", "no-such-folder/audit.jsonl")
    assert luc.http(govern, "/v1/adduser", {"name": "carl"}).status == 503
    assert luc.root.call(requests.AddUser("carl")).name == "carl"


def test_the_trail_is_bounded_and_survives_half_a_line(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 1000)
    file, rows = tmp_path / audit.ADMITTED, [AuditRow(n, "h1", "anna", "", "", "kill") for n in range(100)]
    for row in rows[:-1]:
        audit.append(file, row)
    file.write_bytes(file.read_bytes() + b'{"time_s": 9')
    audit.append(file, rows[-1])
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2400
    assert audit.read(tmp_path, requests.Audit(limit=3)) == rows[-3:]


def test_users_and_tokens_are_in_the_backup_of_the_cluster(luc: WebLuc, look: str) -> None:
    found = []

    async def collect() -> None:
        found.append(msgspec.json.decode(await cluster_backup.collect(luc), type=cluster_backup.Saved))

    luc._in_loop(collect())
    assert [key for key in found[0].records if key.startswith("web/")] == [ACCESS.prefix]
    assert b"looker" in found[0].records[ACCESS.prefix]
