"""Which newer keys a removed site believes."""

from msgspec.structs import replace

from lucos.access.records import User
from lucos.api.auth.signing import Signer, public_key_of, seed_of
from lucos.api.web import Role
from lucos.sites.shared.endorsements import endorse, verified_keys
from lucos.sites.shared.entries import USER, encoded
from lucos.sites.shared.log import Log, first_log

NOW_S = 1e9
ANNA, BEN, CARL = (Signer(seed_of(name), name) for name in ("anna", "ben", "carl"))


def user(signer, role=Role.GOVERN):
    return encoded(USER, {signer.user: User(role, "hash", public_key=public_key_of(signer.seed))})


LOG = first_log(user(ANNA) | user(CARL, Role.OPERATE), "paris", NOW_S)
WITH_BEN = LOG.entries | user(BEN)


def test_only_an_admins_signature_endorses_a_key():
    genuine = endorse(LOG, WITH_BEN, ANNA, NOW_S)
    assert verified_keys(LOG, [genuine], NOW_S) == {public_key_of(BEN.seed)}
    others = [endorse(LOG, WITH_BEN, it, NOW_S) for it in (BEN, CARL, ANNA.delegate(CARL.seed, 1))]
    assert not verified_keys(LOG, [*others, replace(genuine, keys=(public_key_of(CARL.seed),))], NOW_S)
    assert not endorse(LOG, LOG.entries | user(BEN, Role.OPERATE), ANNA, NOW_S)


def test_an_old_endorsement_does_not_undo_a_revocation():
    old, log = endorse(LOG, WITH_BEN, ANNA, NOW_S), LOG
    for entries in (WITH_BEN, LOG.entries):
        log = Log(log.base, (*log.changes, log.propose(entries, "", ANNA, NOW_S)))
    assert not verified_keys(log, [old, replace(old, parent=log.head)], NOW_S)
