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
    """The connections between one external IP address, `peer`, and the published `port` of `ve`.

    `port` is 0 for connections that VMs opened through their uplink. `peer` is "" for the sum of the flows
    that do not fit in a report. `rtt_s` is the round trip between the peer and this host, excluding the path
    to the VM; 0 if unknown. `connections` counts the answered connections that carried traffic during the
    report's span, whenever they started. `packets` came from the peer in that span.
    """

    ve: str
    port: int
    peer: str
    rtt_s: Seconds
    connections: Count
    packets: Count


class TrafficReport(Message, frozen=True):
    """The traffic of the last `span_s`. Sent to the local `NEAR` each `REPORT_S` while there is traffic.

    A report has at most `FLOWS_MAX` flows with a peer.
    """

    span_s: Seconds
    flows: tuple[Flow, ...]
