"""The round trips to etcd of a first replicated start: `python -m benchmarks.round_trips [--trace]`.

Two real agents and their disk services reach a real etcd through a proxy that delays and records requests.
Requests that overlap count as one round trip. Periodic requests are left out. Root only: all programs run in
namespaces that end with the benchmark. Nothing is asserted.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from base64 import b64decode
from collections.abc import Iterable
from contextlib import closing, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread
from typing import NamedTuple

from msgspec.structs import replace

from lucos.api import Client, requests
from lucos.cluster.disk_service import open_images
from lucos.cluster.join.setup import SetupOptions, write_files
from lucos.common.errors import Unreachable
from lucos.control.config import (
    MEMBERSHIP_PORT,
    AgentConfig,
    Host,
    HypervisorConfig,
    Images,
    RegistryConfig,
    dump_config,
    load_config,
)
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.command import plain_qemu
from lucos.images.blobs.chunks import CHUNK_BYTES
from lucos.images.stores.addresses import SHARED
from lucos.lab.host import CLIENT_PORT, member_command
from lucos.lab.processes import wait_until

LOOPBACK, PROXY_PORT = "127.0.0.1", 2479
TIMEOUT_S, SETTLE_S = 180.0, 10.0
PERIODIC = re.compile(
    r"range|status|renew |keys (ve/|published|images/blobs/$)|get images/witnesses/"
    r"|\w+ (removed/|member/|web/|network/(settings|host/)|sites/|shared/|alert|backup|renewal|upgrade|usage)"
    r"|\w+ images/(hosts|copies|mended|names/$)"
)
INTENT_ENDS = re.compile(r"(delete|put images/blobs/.*) images/intents/")
# These polls read the same keys as a start, so the proxy could not tell them apart.
AGENT_WITHOUT_POLLS = """
import runpy
from lucos.environments import reconciler
from lucos.environments.cluster_rules import sync
reconciler.POLL_S = sync.POLL_S = 3600.0
runpy.run_module("lucos.cli", run_name="__main__")
"""
VE = """
[ve]
name = "{name}"
image = "blank"

[[vm]]
name = "vm"
memory_mib = 128
durability = "replicated"

[reliability]
restart = "on-failure"
"""


class Request(NamedTuple):
    begin_s: float
    end_s: float
    text: str


def describe(path: str, body: bytes) -> str:
    """A request's verb and the keys of its records."""
    if not path.endswith("/txn"):
        return path.rpartition("/")[2]
    steps = re.findall(r'"request_(\w+)": {"key": "([^"]+)"', json.dumps(json.loads(body)))
    named = [(step, *b64decode(key).decode().split("/", 2)[1:]) for step, key in steps]
    verbs = {
        ("put", "record"): "put",
        ("delete_range", "record"): "delete",
        ("put", "holder"): "renew" if b'"LEASE"' in body else "lease",
        ("delete_range", "holder"): "release",
    }
    read = "keys" if b'"keys_only":true' in body else "get"
    verb = next((verbs[step, space] for step, space, _ in named if (step, space) in verbs), read)
    return " ".join((verb, *dict.fromkeys(key for _, space, key in named if space == "record")))


def start_proxy(delay_s: float) -> list[Request]:
    """Returns the list to which the proxy appends each answered request."""
    answered: list[Request] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_POST(self) -> None:
            begin_s, body = time.monotonic(), self.rfile.read(int(self.headers["Content-Length"]))
            time.sleep(delay_s)
            with suppress(OSError), closing(HTTPConnection(LOOPBACK, CLIENT_PORT)) as etcd:
                etcd.request("POST", self.path, body)
                response = etcd.getresponse()
                self.send_response_only(response.status)
                if self.path.endswith("/watch"):
                    self.end_headers()
                    self.wfile.writelines(response)
                    return
                answer = response.read()
                answered.append(Request(begin_s, time.monotonic(), describe(self.path, body)))
                self.send_header("Content-Length", str(len(answer)))
                self.end_headers()
                self.wfile.write(answer)

    ThreadingHTTPServer.request_queue_size = 64
    Thread(target=ThreadingHTTPServer((LOOPBACK, PROXY_PORT), Handler).serve_forever, daemon=True).start()
    return answered


def in_sequence(sent: Iterable[Request]) -> list[Request]:
    """The longest chain of requests of which each began after the previous one had ended."""
    chain: list[Request] = []
    for request in sorted(sent, key=lambda request: request.end_s):
        if not chain or request.begin_s >= chain[-1].end_s:
            chain.append(request)
    return chain


def start_host(folder: Path, number: int, memory_mib: int) -> AgentConfig:
    name, program = f"h{number}", folder / f"qemu{number}"
    shutil.copy(plain_qemu.__file__, program)
    program.chmod(0o755)
    options = SetupOptions(name, f"127.0.0.{number}")
    written = write_files(folder / "etc", options, (f"{LOOPBACK}:{MEMBERSHIP_PORT}",))
    config = load_config(file := written.rename(folder / f"{name}.toml"))
    home = folder / name
    config = replace(
        config,
        agent=replace(config.agent, state_dir=str(home), socket=f"/run/{name}/agent.sock", log=f"{home}.log"),
        host=Host(cpus=8, memory_mib=memory_mib),
        hypervisor=HypervisorConfig(driver="command", program=str(program), accel="tcg"),
        registry=RegistryConfig(etcd=(f"http://{LOOPBACK}:{PROXY_PORT}",)),
        images=Images(stores=(SHARED,), offer=True),
    )
    file.write_text(dump_config(config))
    subprocess.Popen([sys.executable, "-c", AGENT_WITHOUT_POLLS, "agent", "--config", file])
    return config


def measure(folder: Path, delay_s: float, *, trace: bool) -> None:
    subprocess.Popen(member_command("m1", {"m1": LOOPBACK}, folder / "etcd"), stderr=subprocess.DEVNULL)
    answered = start_proxy(delay_s)
    config = start_host(folder, 1, 1024)
    start_host(folder, 2, 64)  # too small for a VM, so it gets the replicas
    client = Client(config.agent.socket)

    def both_alive() -> bool:
        with suppress(Unreachable):
            return [row.status for row in client.call(requests.Nodes())] == ["alive"] * 2
        return False

    wait_until(both_alive, TIMEOUT_S, "the agents", 1.0)
    with closing(open_images(config)) as images, images.blobs.protecting():
        images.catalogue.add("blank", images.blobs.create(2**24, chunks=[(0, b"\1" * CHUNK_BYTES)]))
    time.sleep(SETTLE_S)
    for name in ("first", "second"):
        begin_s = time.monotonic()
        client.call(requests.Run(parse_ve(VE.format(name=name))), answer_timeout_s=TIMEOUT_S)
        end_s = time.monotonic()
        time.sleep(SETTLE_S)
        sent = sorted(each for each in answered if each.begin_s > begin_s and not PERIODIC.match(each.text))
        report(f"the host's {name} VM", sent, end_s, trace=trace)


def report(title: str, sent: list[Request], end_s: float, *, trace: bool) -> None:
    # The replica is recorded in the background, but the guest's first flush waits for that.
    recorded_s = max((each.end_s for each in sent if each.text.startswith("put images/wit")), default=None)
    if recorded_s is None:
        raise SystemExit(f"{title} got no replica")
    attached_s = min(each.end_s for each in sent if INTENT_ENDS.match(each.text))
    later = [each for each in sent if " images/" in each.text and each.end_s > attached_s]
    start = in_sequence(each for each in sent if each.end_s <= end_s and each not in later)
    replica = in_sequence(each for each in later if each.end_s <= recorded_s)
    chain = [*start, *replica]
    for each in sent if trace else ():
        number = chain.index(each) + 1 if each in chain else ""
        print(f"{number:>3} {each.begin_s - sent[0].begin_s:6.2f} s  {each.text}")
    print(
        f"{title}: {len(start)} round trips for luc run, {sum(each.end_s <= attached_s for each in start)} "
        f"of them before QEMU starts; {len(replica)} more record the replica while the guest boots",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.round_trips", description=__doc__)
    parser.add_argument("--delay-ms", type=float, default=100.0, help="added to each request")
    parser.add_argument("--trace", action="store_true", help="print each request")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.inside and os.getpid() == 1:
        measure(asked.inside, asked.delay_ms / 1000, trace=asked.trace)
        return
    isolated = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    script = 'ip link set lo up && mount -t tmpfs none /run && exec "$@"'
    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o711)
        again = (sys.executable, "-m", "benchmarks.round_trips", *sys.argv[1:], "--inside", folder)
        sys.exit(subprocess.run([*isolated, "sh", "-c", script, "sh", *again]).returncode)


if __name__ == "__main__":
    main()
