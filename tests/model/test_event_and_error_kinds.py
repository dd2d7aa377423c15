"""Kinds of events and of errors, also between hosts of different releases."""

from __future__ import annotations

import io
import re
from pathlib import Path

import msgspec
import pytest

from lucos.actors.supervision import Decision
from lucos.api.errors import UnknownOperation
from lucos.cli.output.render import event_line
from lucos.common import errors
from lucos.common.errors import ErrorKind, LucError, from_wire
from lucos.common.jsonlines import Failure
from lucos.model import Action, AnyAction, BootNode, Event, Migrate, ShutdownNode, VeState
from lucos.model.events import EventKind
from lucos.resources.messages import Executed, VmView

CAUSES = (
    ErrorKind.DISK_FAILED,
    ErrorKind.KERNEL_PANIC,
    ErrorKind.UNKNOWN_OPERATION,
    ErrorKind.UNKNOWN_ARGUMENT,
    ErrorKind.FILE_NOT_SENT,
)


def test_the_manual_lists_each_kind_of_event_once() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/api.md").read_text()
    table = page.partition("## Kinds of events")[2].partition("\n## ")[0]
    listed, family = [], ""
    for row in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE):
        for kind in re.findall(r"`(.*?)`", row):
            family = kind.partition(".")[0] or family
            listed.append(family + kind if kind.startswith(".") else kind)
    assert sorted(listed) == sorted(EventKind)


def test_kinds_that_are_made_from_other_names_exist() -> None:
    on_vms: set[type[Action]] = {*AnyAction.__args__} - {Migrate, BootNode, ShutdownNode}
    made = [f"vm.{action.__name__.lower()}{end}" for action in on_vms for end in ("", "-failed")]
    made += [f"ve.{state}" for state in VeState] + [f"actor.{decision}" for decision in Decision]
    assert set(made) <= set(EventKind)


def test_an_event_of_another_release_is_shown() -> None:
    line = b'{"time_s": 1, "node": "h2", "kind": "vm.teleported", "subject": "shop.db", "text": "far"}'
    assert "vm.teleported" in event_line(msgspec.json.decode(line, type=Event), io.StringIO())


def test_each_class_of_errors_has_its_kind() -> None:
    classes = [
        each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, LucError)
    ]
    # Earlier releases must see these as refusals, so only their cause tells them apart.
    refusals = [each for each in classes if each.__base__ is errors.Refused]
    assert {each("").kind for each in refusals} == {ErrorKind.REFUSED}
    causes = {*CAUSES, *(each("").cause for each in refusals)}
    assert {each("").kind for each in classes} == set(ErrorKind) - {ErrorKind.NONE, *causes}
    assert all(type(from_wire(each("").kind, "")) is each for each in classes if each not in refusals)


def executed(**fields: str) -> Executed:
    return msgspec.msgpack.decode(
        msgspec.msgpack.encode({"call_id": 1, "ok": False, **fields}), type=Executed
    )


def test_a_reply_with_an_error_of_a_later_release_is_read() -> None:
    assert executed(error="too hot", kind="Overheated").kind is ErrorKind.OTHER


@pytest.mark.parametrize(
    ("fields", "lacks"),
    [
        ({"error": "in any words", "cause": "RegistryFailed"}, True),
        ({"error": "registry: may still run on h2", "cause": "Refused"}, False),
        ({"error": "h1 has no room for docker.registry"}, False),
    ],
)
def test_a_host_without_the_registry_is_told_from_one_without_room(
    fields: dict[str, str], lacks: bool
) -> None:
    assert executed(kind="Refused", **fields).lacks_registry is lacks


def test_a_failed_disk_is_known_by_its_cause() -> None:
    def failed(trouble: str, **cause: ErrorKind) -> bool:
        return VmView(None, 0.0, "", trouble=trouble, **cause).disk_failed

    assert failed("in any words", cause=ErrorKind.DISK_FAILED)
    assert not failed("paused for its disk: said the guest", cause=ErrorKind.NONE)


def test_an_unknown_operation_keeps_the_kind_that_earlier_clients_know() -> None:
    sent = msgspec.to_builtins(Failure.of(UnknownOperation("fly")))
    assert (sent["kind"], sent["cause"]) == ("InputError", "UnknownOperation")
    assert "cause" not in msgspec.to_builtins(Failure.of(LucError("")))
