"""What a host reports of the connections that it carries. The rule `near` decides by these reports."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.actors import Message

NEAR = "near"
REPORT_S = 5.0
FLOWS_MAX = 1024

Count = Annotated[int, msgspec.Meta(ge=0)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=86400)]


class Flow(msgspec.Struct, frozen=True):
    """The connections between one IP address outside, `peer`, and the published `port` of `ve`.

    `port` is 0 for connections that VMs opened through their uplink. `peer` is "" for the sum of those that
    a report has no room for. `rtt_s` is the round trip between the peer and this host, without the way on to
    the VM; 0 if it is not known. `connections` were answered, and carried something during the report's span,
    whenever they began. `packets` came from the peer in that span.
    """

    ve: str
    port: int
    peer: str
    rtt_s: Seconds
    connections: Count
    packets: Count


class TrafficReport(Message, frozen=True):
    """To `NEAR` of the same host, each `REPORT_S` while there is traffic: that of the last `span_s`.

    It has at most `FLOWS_MAX` flows with a peer.
    """

    span_s: Seconds
    flows: tuple[Flow, ...]
