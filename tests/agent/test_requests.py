"""Requests: what crosses the socket, and that the agent answers each as it says."""

from __future__ import annotations

from typing import get_args, get_origin, get_type_hints

import pytest

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.api.protocol import read_request
from lucos.api.requests import REQUESTS, Request
from lucos.common.errors import ErrorKind, InputError


@pytest.mark.parametrize("op", sorted(REQUESTS))
def test_an_operation_takes_its_request_and_returns_its_result(op: str) -> None:
    hints = get_type_hints(TABLE[REQUESTS[op]].handler)
    takes, returns = list(hints.values())[1], hints["return"]
    if get_origin(takes) is Request:  # a handler for any request
        assert get_args(takes) == (returns,)
    else:
        assert REQUESTS[op] in (takes, *get_args(takes))
        assert returns == REQUESTS[op].result_type()


def test_the_agent_reads_what_luc_sends_also_an_older_one() -> None:
    line = b'{"v": 1, "op": "drain", "args": {"node": "h2", "wait": false}}\n'
    assert read_request(line) == requests.Drain("h2", wait=False)
    assert read_request(b'{"op": "nodes"}') == requests.Nodes()


def test_an_older_agent_gets_no_argument_that_it_may_not_know() -> None:
    assert requests.Load("web1", "idle").args == {"vm": "web1", "workload": "idle"}
    assert requests.Checkpoint("shop", memory=True).args == {"target": "shop", "memory": True}


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b"", "not a request"),
        (b'{"op": "ps", "v": 2}', "API version 2"),
        (b'{"op": "fly"}', "no operation 'fly'"),
        (b'{"op": "ps", "args": {"vee": ""}}', "ps: Object contains unknown field `vee`"),
        (b'{"op": "drain", "args": {"node": 3}}', "drain: node must be a text, not 3"),
    ],
)
def test_nonsense_is_refused(line: bytes, said: str) -> None:
    with pytest.raises(InputError, match=said):
        read_request(line)


@pytest.mark.parametrize(
    ("args", "cause"),
    [
        (b'{"colour": 1}', ErrorKind.UNKNOWN_ARGUMENT),
        (b'{"file": {"colour": 1}}', ErrorKind.NONE),
        (b'{"file": 1}', ErrorKind.NONE),
    ],
)
def test_an_unknown_argument_has_its_own_cause(args: bytes, cause: ErrorKind) -> None:
    with pytest.raises(InputError) as raised:
        read_request(b'{"op": "run", "args": %b}' % args)
    assert (raised.value.kind, raised.value.cause) == (ErrorKind.INPUT_ERROR, cause)
