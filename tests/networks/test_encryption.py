"""Which hosts encrypt, and how two of them come to the same keys."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from lucos.api.answers import Status
from lucos.cluster.join.setup import SetupOptions, _config
from lucos.cluster.key_exchange import own_endpoint
from lucos.common.errors import EnvironmentMissing
from lucos.control.config import dump_config, load_config
from lucos.monitoring.doctor.checks.encryption import judge_encryption
from lucos.networks.encryption import (
    ENCRYPT_TAG,
    FORGET_S,
    INSIDE_TAG,
    RELAY_TAG,
    Keys,
    encrypts,
    endpoint_of,
)
from lucos.networks.underlay import MTU_TAG, guest_mtu
from lucos.overlay import Member


def host(number: int, site: str, encrypt: str = "between-sites") -> Member:
    tags = {ENCRYPT_TAG: encrypt} if encrypt else {}
    return Member(f"h{number}", f"192.0.2.{number}", 7410, 7411, site, tags=tags)


H1, H2, H3, OLD = host(1, "paris"), host(2, "lyon"), host(3, "paris"), host(4, "lyon", "")
ALL = [H1, H2, H3, OLD]


def keys_of(member: Member, members: list[Member] = ALL) -> Keys:
    key = member.node.encode().ljust(32)
    keys = Keys(endpoint_of(member), key, key, key, 0.0)
    keys.learn(members, (), 0.0)
    return keys


def exchange(a: Keys, b: Keys) -> None:
    asked, answered = a.offer(b.me.node), b.offer(a.me.node)
    b.agree(answered, asked)
    a.agree(asked, answered)


def preshared(keys: Keys) -> bytes:
    (peer,) = keys.plan().peers
    return peer.preshared_key


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        (H1, H2, True),
        (H1, H3, False),
        (H1, OLD, False),
        (H1, host(3, "paris", "always"), True),
        (H1, host(2, "lyon", "never"), True),
        (host(1, "paris", "never"), host(2, "lyon", "never"), False),
    ],
)
def test_two_hosts_encrypt_if_both_can_and_one_wants_to(a: Member, b: Member, expected: bool) -> None:
    assert encrypts(endpoint_of(a), endpoint_of(b)) == encrypts(endpoint_of(b), endpoint_of(a)) == expected
    assert guest_mtu([a, b]) == (1370 if expected else 1450)


@pytest.mark.parametrize(("link_bytes", "guest_bytes"), [(1420, 1290), (1400, 1280), (1280, 1150)])
def test_encryption_does_not_take_ipv6_from_guests(link_bytes: int, guest_bytes: int) -> None:
    assert guest_mtu([H1, replace(H2, tags={**H2.tags, MTU_TAG: str(link_bytes)})]) == guest_bytes


def test_a_host_without_keys_gets_no_plain_text() -> None:
    keys = keys_of(H1)
    assert (keys.plan().encrypted, keys.plan().peers) == ((H2.address,), ())
    assert keys.due(ALL) == [endpoint_of(H2)]


def test_a_pair_keeps_its_key_until_both_have_the_new_one() -> None:
    a, b = keys_of(H1), keys_of(H2)
    exchange(a, b)
    first, late = preshared(a), a.offer("h2")
    assert not a.due(ALL)
    a.renew(bytes(32), 1.0)
    assert preshared(a) == preshared(b) == first
    assert a.due(ALL)
    exchange(a, b)
    b.agree(b.offer("h1"), late)
    assert preshared(a) == preshared(b) != first


def test_only_the_host_itself_ends_encryption() -> None:
    never = host(1, "paris", "never")
    a, b = keys_of(never), keys_of(H2)
    exchange(a, b)
    for claimed in (replace(H2, tags={}), replace(H2, site="paris"), host(2, "lyon", "never")):
        a.learn([claimed], (), 1.0)
        assert a.plan().encrypted == (H2.address,)
    exchange(a, keys_of(host(2, "lyon", "never")))
    assert a.plan().encrypted == ()


def test_a_removed_host_loses_its_keys_and_is_forgotten_when_no_frames_go_there() -> None:
    a = keys_of(H1)
    exchange(a, keys_of(H2))
    a.revoke({"h2": 5.0})
    for now_s in (0.0, 2 * FORGET_S):
        a.learn([H1], [H2.address], now_s)
    assert (a.plan().encrypted, a.plan().peers) == ((H2.address,), ())
    for now_s in (2 * FORGET_S, 4 * FORGET_S):
        a.learn([H1], [], now_s)
    assert not a.hosts


def test_the_doctor_names_each_plain_link_and_what_keeps_vms_apart() -> None:
    a = keys_of(H1)
    assert judge_encryption(a, ALL, None)[0].text == "VMs do not reach h2: no keys are exchanged yet"
    exchange(a, keys_of(H2))
    assert [(found.status, found.text) for found in judge_encryption(a, ALL, None)] == [
        (Status.OK, "the traffic of VMs is encrypted to h2"),
        (Status.OK, "the traffic of VMs is plain to h4: neither host wants to encrypt"),
        (Status.OK, "the traffic of VMs is plain within the site, to h3"),
    ]
    broken = judge_encryption(a, ALL, EnvironmentMissing("the program wg is absent", hint="apt"))[0]
    assert (broken.status, broken.fix) == (Status.ERROR, "apt")


def test_an_upgrade_cuts_no_vm_off_behind_a_firewall_and_a_new_host_encrypts(tmp_path) -> None:
    def endpoint(text):
        (tmp_path / "agent.toml").write_text(text)
        return own_endpoint(load_config(tmp_path / "agent.toml"))

    earlier = '[agent]\nnode = "h{0}"\nlisten = "192.0.2.{0}"\nsite = "s{0}"\n'
    h1, h2 = endpoint(earlier.format(1)), endpoint(earlier.format(2))
    new = endpoint(dump_config(_config(tmp_path, SetupOptions("h3", "192.0.2.3", site="s3"))))
    assert (encrypts(h1, h2), encrypts(h1, new)) == (False, True)

    members = [host(1, "s1", h1.encrypt), host(2, "s2", h2.encrypt)]
    (found,) = judge_encryption(keys_of(members[0], members), members, None, configured=False)
    assert found.status is Status.WARNING
    assert found.fix.startswith('open 7410/udp between the sites, set encrypt = "between-sites"')


def behind(number: int, site: str, relay: str) -> Member:
    tags = {**H1.tags, RELAY_TAG: relay, INSIDE_TAG: f"192.168.1.{number}/24"}
    return Member(f"h{number}", f"198.18.0.{number}", 7410, 7411, site, tags=tags)


def test_hosts_behind_nat_are_reached_through_their_relay_or_on_their_own_subnet() -> None:
    home, beside, office = behind(5, "home", "h1"), behind(6, "home", "h1"), behind(7, "office", "h1")
    members = [H1, H3, home, beside, office]
    relay, other, inside = (keys_of(member, members) for member in (H1, H3, home))
    assert [[host.node for host in keys.due(members)] for keys in (relay, other, inside)] == [
        ["h3"],
        ["h1"],
        [],
    ]
    exchange(other, relay)
    exchange(inside, relay)
    assert other.plan().peers[0].addresses == (H1.address, home.address, beside.address, office.address)
    assert [peer.endpoint for peer in relay.plan().peers] == [(H3.address, 7410), None]
    assert (relay.plan().forwards, other.plan().forwards) == (True, False)
    assert inside.plan().beside == ((beside.address, "192.168.1.6"),), (
        "the office has the same range, elsewhere"
    )
    assert inside.plan().encrypted == (H1.address, H3.address, office.address)
