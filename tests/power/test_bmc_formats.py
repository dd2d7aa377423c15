"""Addresses, UUIDs, and the BMC replies that no emulator gives. `tests/bmcs` has the rest."""

import json

import pytest
from msgspec.structs import replace

from lucos.common.errors import InputError, Refused, Unreachable
from lucos.power.bmc import ipmi, redfish
from lucos.power.bmc import redfish as redfish_transport
from lucos.power.bmc.records import Bmc, checked_address, same_machine

UUID = "00112233-4455-6677-8899-aabbccddeeff"
BMC = Bmc("h6", "redfish://bmc", "luc", "calvin", uuid=UUID)


def test_addresses():
    assert Bmc("h6", checked_address("ipmi://[fd00::6]/")).server == ("fd00::6", 623)
    for text in ("bmc", "ipmi://luc:calvin@bmc", "ipmi://a,b", "ipmi://a:70000", "ipmi://[1]", "wol://-h"):
        with pytest.raises(InputError) as error:
            checked_address(text)
        assert "calvin" not in error.value.in_full


def test_uuids_match_in_any_byte_order():
    for reported in (UUID.upper(), "33221100554477668899aabbccddeeff", "ffeeddccbbaa99887766554433221100"):
        assert same_machine(UUID, reported)
    assert same_machine(UUID, UUID.replace("ff", "fe")) is False
    assert {same_machine(UUID, unset) for unset in ("", "0" * 32, "f" * 32)} == {None}


def test_a_new_password_keeps_the_proof_and_a_new_address_does_not():
    assert replace(BMC, password="new").fingerprint == BMC.fingerprint
    assert replace(BMC, address="redfish://other").fingerprint != BMC.fingerprint
    assert "calvin" not in repr(BMC)


@pytest.mark.parametrize(("state", "watts"), [("40", 300), ("00", None)])
def test_a_dcmi_reading_counts_while_the_meter_is_active(monkeypatch, state, watts):
    reply = bytes.fromhex(f"dc 2c01 6400 f401 fa00 00000000 e8030000 {state}")
    monkeypatch.setattr(ipmi, "_request", lambda *_: (0, reply))
    assert ipmi.watts(BMC) == watts


def reply_with(monkeypatch, reply):
    monkeypatch.setattr(redfish, "_last_meters", {})
    monkeypatch.setattr(redfish_transport, "exchange", lambda _, request: reply(request))


def test_a_blade_is_found_by_its_uuid_and_needs_its_own_meter(monkeypatch):
    blades = [{"@odata.id": "/1"}, {"@odata.id": "/2"}]
    tree = {
        "/redfish/v1/Systems": {"Name": "Blades", "Members": blades},
        "/1": {"Id": "1", "UUID": None},
        "/2": {
            "Id": "2",
            "UUID": UUID,
            "PowerState": "On",
            "Actions": {"#ComputerSystem.Reset": {"target": "/reset"}},
            "Links": {"Chassis": [{"@odata.id": "/chassis"}]},
        },
        "/chassis": {"EnvironmentMetrics": {"@odata.id": "/meter"}},
        "/redfish/v1/Chassis": {"Members": [{"@odata.id": "/chassis"}]},
        "/meter": {"PowerWatts": {"Reading": 180.5}},
    }
    reply_with(monkeypatch, lambda request: (200, "", json.dumps(tree[request.path_url]).encode()))
    tree["/chassis"]["Links"] = {"ComputerSystems": blades}
    assert redfish.watts(blade := redfish.probe(BMC).bmc) is None
    del tree["/chassis"]["Links"]
    assert redfish.watts(blade) == 180.5
    with pytest.raises(Refused, match="has 2 systems"):
        redfish.probe(replace(BMC, uuid=""))


def test_the_meter_is_searched_again_only_when_it_has_no_reading(monkeypatch):
    def reply(request):
        asked.append(request.path_url)
        return 200, "", json.dumps(tree.get(request.path_url, {})).encode()

    reply_with(monkeypatch, reply)
    for path in ("/meter", "/moved"):
        tree = {
            "/own": {"Links": {"Chassis": [{"@odata.id": "/case"}]}},
            "/case": {"EnvironmentMetrics": {"@odata.id": path}},
            path: {"PowerWatts": {"Reading": 90}},
        }
        for _ in range(2):
            asked = []
            assert redfish.watts(replace(BMC, system="/own")) == 90
        assert asked == [path]
    assert redfish.watts(replace(BMC, system="/other")) is None


@pytest.mark.parametrize(
    ("meter", "watts"),
    [
        ({"PowerControl": [{"PowerConsumedWatts": 210}]}, 210),
        ({"PowerControl": {"PowerConsumedWatts": "96"}}, 96),
        ({"Oem": {"ts_fujitsu": {"ChassisPowerConsumption": {"CurrentPowerConsumptionW": 120}}}}, 120),
        *(({"PowerControl": [{"PowerConsumedWatts": it}]}, None) for it in ("N/A", None, 0, 65535, True)),
    ],
)
def test_the_meter_is_on_a_board_that_the_system_does_not_name(monkeypatch, meter, watts):
    def board(system, power):
        return {"Links": {"ComputerSystems": [{"@odata.id": system}]}, "Power": {"@odata.id": power}}

    tree = {
        "/own": {"Links": {"Chassis": [{"@odata.id": "/case"}]}},
        "/redfish/v1/Chassis": {"Members": [{"@odata.id": it} for it in ("/case", "/other", "/board")]},
        "/case": {"Power": {"@odata.id": "/missing"}},
        "/other": board("/neighbour", "/other/power"),
        "/other/power": {"PowerControl": [{"PowerConsumedWatts": 500}]},
        "/board": board("/own/", "/board/power"),
        "/board/power": meter,
    }
    replies = {path: (200, "", json.dumps(document).encode()) for path, document in tree.items()}
    reply_with(monkeypatch, lambda request: replies.get(request.path_url, (404, "", b"<html>")))
    assert redfish.watts(replace(BMC, system="/own")) == watts


@pytest.mark.parametrize(
    ("reply", "error", "words"),
    [
        ((200, "", b"<html>calvin"), Unreachable, "not Redfish"),
        ((200, "", b'["calvin"]'), Unreachable, "not Redfish"),
        ((200, "", b'{"Id": "1", "PowerState": "calvin"}'), Unreachable, "no power state"),
        ((302, "https://elsewhere/1", b""), Unreachable, "not Redfish"),
        ((403, "", b'{"error": {"message": "calvin"}}'), Refused, "Operator role"),
        ((403, "", b'{"error": {"code": "Base.1.0.OemLicenseNotPassed"}}'), Refused, "needs a licence"),
        ((429, "", b"calvin"), Unreachable, "HTTP 429"),
    ],
)
def test_an_odd_reply_is_named_without_the_words_of_the_bmc(monkeypatch, caplog, reply, error, words):
    asked = set()
    reply_with(monkeypatch, lambda request: asked.add(request.url) or reply)
    with pytest.raises(error) as raised:
        redfish.is_on(replace(BMC, system="/1"))
    assert words in raised.value.in_full
    assert "calvin" not in raised.value.in_full + caplog.text
    assert asked == {"https://bmc/1"}
