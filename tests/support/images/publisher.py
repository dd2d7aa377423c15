"""An HTTPS server on loopback that publishes a cloud image with its checksum list."""

from __future__ import annotations

import ssl
import subprocess
import threading
from contextlib import closing, contextmanager
from functools import partial
from hashlib import sha512
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

from lucos.api.requests import AddSource
from lucos.cluster import pki
from lucos.cluster.disk_service import open_images
from support.web_luc import WebLuc


class Publisher:
    def __init__(self, folder):
        self.files, self.asked = folder / "public", []
        self.files.mkdir(parents=True)
        self.ca = pki.create_authority(folder)[0]
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*pki.issue_certificate(folder, "mirror", ["127.0.0.1"]))
        asked = self.asked

        class Handler(SimpleHTTPRequestHandler):
            def log_request(self, *_):
                asked.append(self.path)

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), partial(Handler, directory=self.files))
        self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self.url = f"https://127.0.0.1:{self._server.server_port}/cloud.qcow2"
        threading.Thread(target=self._server.serve_forever, args=(0.02,)).start()

    def publish(self, content, *, listed=True):
        raw, image = self.files / "raw", self.files / "cloud.qcow2"
        raw.write_bytes(content.ljust(2**20, b"\0"))
        subprocess.run(["qemu-img", "convert", "-f", "raw", "-O", "qcow2", raw, image], check=True)
        if listed:
            (self.files / "SHA512SUMS").write_text(
                f"{sha512(image.read_bytes()).hexdigest()}  {image.name}\n"
            )

    def close(self):
        self._server.shutdown()
        self._server.server_close()


class Cluster(WebLuc):
    def call(self, request):
        return self.root.call(request, answer_timeout_s=None)

    async def check_image(self, name):
        with closing(open_images(self.config)) as images:
            return images.catalogue.get(name).about

    def start_of(self, reference):
        with closing(open_images(self.config)) as images:
            return images.open(reference).read(0, 16).rstrip(b"\0")


@contextmanager
def with_mirror(folder, monkeypatch):
    """A cluster whose source debian:13 is at its `publisher`."""
    with closing(Publisher(folder / "publisher")) as publisher, closing(Cluster(folder)) as cluster:
        monkeypatch.setenv("SSL_CERT_FILE", str(publisher.ca))
        monkeypatch.setenv("no_proxy", "*")
        publisher.publish(b"June")
        cluster.publisher = publisher
        cluster.call(AddSource("debian:13", publisher.url, "SHA512SUMS"))
        yield cluster
