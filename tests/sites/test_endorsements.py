"""Which newer keys a removed site believes."""

from lucos.access.records import Access, User
from lucos.api.auth.signing import Signer, public_key_of, seed_of
from lucos.api.web import Role, TokenRow
from lucos.sites.shared.endorsements import chain_since, endorse, verified_keys
from lucos.sites.shared.entries import USER, access_in, admin_keys, encoded, of_access
from lucos.sites.shared.horizon import Horizon
from lucos.sites.shared.log import Log, first_log

NOW_S = 1e9
ANNA, BEN, CARL = (Signer(seed_of(name), name) for name in ("anna", "ben", "carl"))


def user(signer, role=Role.GOVERN):
    return encoded(USER, {signer.user: User(role, "hash", public_key=public_key_of(signer.seed))})


LOG = first_log(user(ANNA) | user(CARL, Role.OPERATE), "paris", NOW_S)
WITH_BEN = LOG.entries | user(BEN)


def believed(log, chain):
    known = Horizon(NOW_S, log.head, frozenset(admin_keys(access_in(log.entries), NOW_S)))
    return verified_keys(known, chain)


def changed_by_0_4_0(log, entries, signer=ANNA):
    return Log(log.base, (*log.changes, log.propose(entries, "", signer, NOW_S)))


def test_a_change_of_0_4_0_endorses_only_an_admin_token_and_shows_no_password_hash():
    def with_token(role, signer):
        access = Access().with_token("secret", TokenRow("next", role, "", "", NOW_S, NOW_S + 60))
        return changed_by_0_4_0(LOG, LOG.entries | of_access(access), signer)

    chain = chain_since(log := with_token(Role.GOVERN, ANNA), LOG.head)
    assert believed(LOG, chain) == {public_key_of(seed_of("secret"))}
    assert not believed(changed_by_0_4_0(log, LOG.entries), chain)
    for other in (with_token(Role.OPERATE, ANNA), with_token(Role.GOVERN, CARL)):
        assert not believed(LOG, other.changes)
    assert not chain_since(changed_by_0_4_0(LOG, WITH_BEN), LOG.head)


def test_only_an_admins_signature_endorses_a_key():
    genuine = endorse(LOG, WITH_BEN, ANNA, NOW_S)
    assert believed(LOG, [genuine]) == {public_key_of(BEN.seed)}
    others = [endorse(LOG, WITH_BEN, it, NOW_S) for it in (BEN, CARL, ANNA.delegate(CARL.seed, 1))]
    assert not believed(LOG, [*others, genuine._replace(keys=(public_key_of(CARL.seed),))])
    assert not endorse(LOG, LOG.entries | user(BEN, Role.OPERATE), ANNA, NOW_S)


def test_an_old_endorsement_does_not_undo_a_revocation():
    old, log = endorse(LOG, WITH_BEN, ANNA, NOW_S), LOG
    for entries in (WITH_BEN, LOG.entries):
        log = Log(log.base, (*log.changes, log.propose(entries, "", ANNA, NOW_S)))
    assert not believed(log, [old, old._replace(parent=log.head)])
