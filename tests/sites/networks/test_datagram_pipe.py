"""Datagrams over a stream whose other end is slow."""

import asyncio
from types import SimpleNamespace

from lucos.common.tasks import running
from lucos.sites.networks.paths import WINDOW_BYTES, Pipe
from support.cells import in_loop

BULK, SMALL = bytes(1400), bytes(100)


@in_loop
async def test_a_slow_line_holds_one_window_of_bulk_data_and_drops_no_small_datagram():
    there, back, sent, arrived, silent = (asyncio.Queue() for _ in range(5))
    near = Pipe(SimpleNamespace(read=back.get, write=there.put), SimpleNamespace(receive=sent.get))
    far_device = SimpleNamespace(receive=silent.get, send=arrived.put_nowait)
    far = Pipe(SimpleNamespace(read=there.get, write=back.put), far_device)
    async with running(near.run(), far.run()):
        for _ in range(2):
            for datagram in [BULK] * 1000 + [SMALL]:
                sent.put_nowait([datagram])
            size_bytes = 0
            while await arrived.get() != SMALL:
                size_bytes += len(BULK)
            assert WINDOW_BYTES / 2 < size_bytes <= WINDOW_BYTES + len(BULK)
