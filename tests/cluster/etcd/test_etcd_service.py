"""Without systemd, the agent and a command may start the local member at the same moment."""

import threading
from concurrent.futures import ThreadPoolExecutor

from lucos.cluster.etcd import service
from support.etcd_members import address


def test_overlapping_starts_run_one_member_that_stops_again(tmp_path, monkeypatch):
    def run_program(*words, **options):
        spawned.append(words)
        return really_run(*words, **options)

    def start():
        together.wait()
        member.start()

    spawned, really_run, together = [], service.run_program, threading.Barrier(8)
    monkeypatch.setattr(service, "run_program", run_program)
    member, clients = service.Service(tmp_path), f"http://{address(0)}:7414"
    member.environment.write_text(
        f"ETCD_DATA_DIR={member.data}\nETCD_LISTEN_PEER_URLS=http://{address(0)}:7415\n"
        f"ETCD_LISTEN_CLIENT_URLS={clients}\nETCD_ADVERTISE_CLIENT_URLS={clients}\n"
    )
    with ThreadPoolExecutor(together.parties) as threads:
        for rounds in range(1, 11):
            try:
                for started in [threads.submit(start) for _ in range(together.parties)]:
                    started.result(600)
                assert (member.runs(), len(spawned)) == (True, rounds)
            finally:
                member.stop()
            assert not member.runs()
