"""`luc image pull` between two sites with real image stores."""

import os

import pytest

from lucos.api import requests
from lucos.api.diskstream import export_image, import_image
from lucos.cli.main import main
from lucos.common.errors import Refused
from lucos.control.federation.link import FramedStream
from lucos.images.formats.writer import blocks_of
from support.cells.served import served_cells

MIB = 2**20


@pytest.mark.slow
def test_a_sparse_terabyte_crosses_once_despite_a_cut(tmp_path, monkeypatch, capfd):
    data, received = os.urandom(64 * MIB), [0]

    async def cut_halfway(stream, read=FramedStream.read):
        frame = await read(stream)
        received.append(received[-1] + len(frame))
        if received[-2] < 32 * MIB <= received[-1]:
            cluster.net.cut("lyon")
        return frame

    def pull(*more):
        with pytest.raises(SystemExit) as end:
            main(["image", "pull", "debian", "--from", "lyon", "--socket", cluster.paris.path, *more])
        return f"{end.value.code} {''.join(capfd.readouterr())}"

    monkeypatch.setattr(FramedStream, "read", cut_halfway)
    with served_cells(tmp_path) as cluster:
        request = requests.ImportImage("debian", (2**40,), ready="login:")
        import_image(cluster.lyon, request, [[(2**39, data)]])
        with pytest.raises(Refused, match="no such offer"):
            cluster.paris.call(requests.PullImage("lyon", "guess", "debian", 2**40, ""), answer_timeout_s=120)
        assert "repeat the command to resume" in pull()
        cluster.net.heal("lyon")
        assert pull().startswith("0 copied debian@1")
        assert pull() == "0 debian is up to date\n"
        data += os.urandom(MIB)
        import_image(cluster.lyon, requests.ImportImage("debian", (2**40,), True), [[(2**39, data)]])
        assert "there is an image debian already" in pull()
        assert pull("--as-version").startswith("0 copied debian@2")
        assert len(data) < received[-1] < len(data) + 6 * MIB
        assert len(cluster.paris.call(requests.Images(everything=True)).images) == 1
        with export_image(cluster.paris, requests.ExportImage("debian")) as (version, disk):
            blocks = {offset: bytes(block) for offset, block in blocks_of(disk, lambda *_: None)}
        assert (version.about["ready"], min(blocks), b"".join(blocks.values()) == data) == (
            "login:",
            2**39,
            True,
        )


@pytest.mark.slow
def test_a_forwarded_pull_into_a_shop_survives_the_reconnect_of_its_router(tmp_path, monkeypatch, capfd):
    received = [0]

    async def reconnect_early(stream, read=FramedStream.read):
        frame = await read(stream)
        received.append(received[-1] + len(frame))
        if received[-2] < 4 * MIB <= received[-1]:
            cluster.net.cut("lyon")
            cluster.net.heal("lyon")
        return frame

    monkeypatch.setattr(FramedStream, "read", reconnect_early)
    with served_cells(tmp_path, hidden=True) as cluster:
        import_image(cluster.paris, requests.ImportImage("debian", (2**30,)), [[(0, os.urandom(16 * MIB))]])
        with pytest.raises(SystemExit):
            main(f"--site lyon image pull debian --from paris --socket {cluster.paris.path}".split())
        assert "".join(capfd.readouterr()).startswith("copied debian@1")
