"""Without systemd, the agent and a command may start the local member at the same moment."""

import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

from lucos.cluster.etcd import service
from support.etcd_members import address
from support.registry_hosts import GUARD


def test_overlapping_starts_run_one_member_that_stops_again(tmp_path, monkeypatch):
    def run_program(*words, **options):
        spawned.append(words)
        return really_run(*words, **options)

    def start():
        together.wait()
        member.start()

    spawned, really_run, together = [], service.run_program, threading.Barrier(8)
    monkeypatch.setattr(service, "run_program", run_program)
    (state := tmp_path / "h1/state").mkdir(parents=True)
    member, clients = service.Service(state), f"http://{address(0)}:7414"
    member.environment.write_text(
        f"ETCD_DATA_DIR={member.data}\nETCD_LISTEN_PEER_URLS=http://{address(0)}:7415\n"
        f"ETCD_LISTEN_CLIENT_URLS={clients}\nETCD_ADVERTISE_CLIENT_URLS={clients}\n"
    )
    with (
        ThreadPoolExecutor(together.parties) as threads,
        subprocess.Popen(["sh", "-c", GUARD, tmp_path], stdin=subprocess.PIPE),
    ):
        for rounds in range(1, 11):
            try:
                for started in [threads.submit(start) for _ in range(together.parties)]:
                    started.result(600)
                assert (member.runs(), len(spawned)) == (True, rounds)
            finally:
                member.stop()
            assert not member.runs()
