"""Two real agents, each with its own etcd, share settings. All run in namespaces that end with the test."""

import io
import json
import os
import re
import ssl
import subprocess
import sys
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from http.client import HTTPSConnection
from pathlib import Path

from msgspec.structs import replace
from programs import PATIENCE_S, run
from test_alerts_of_an_agent import NO_HYPERVISOR

from lucos.api import Client, requests
from lucos.api.web import WEB_PORT
from lucos.cli.commands.hosts.logins import set_password
from lucos.cli.main import main
from lucos.cluster import etcd
from lucos.cluster.join.setup import SetupOptions, write_files
from lucos.common.errors import Unreachable
from lucos.control.config import HypervisorConfig, RegistryConfig, dump_config, load_config
from lucos.control.maintenance import leading
from lucos.lab.processes import wait_until

OLD, NEW = "seven green bottles", "eight green bottles"


def test_a_site_outlives_the_primary_and_replaces_it(tmp_path):
    alone = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    script = 'ip link set lo up && mount -t tmpfs none /run && mount -t tmpfs none /var/lib && "$@"'
    settings = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    run(*alone, "sh", "-c", script, "sh", sys.executable, __file__, tmp_path, env=settings)


class Site:
    def __init__(self, folder, address):
        folder.mkdir()
        (program := folder / "hypervisor").write_text(NO_HYPERVISOR)
        program.chmod(0o755)
        options = SetupOptions("h1", address, folder.name)
        self.file, self.client = write_files(folder / "etc", options, ()), Client(f"/run/{folder.name}/api")
        config = load_config(self.file)
        self.config = replace(
            config,
            agent=replace(
                config.agent,
                state_dir=str(folder / "state"),
                log=str(folder / "log"),
                socket=self.client.path,
            ),
            hypervisor=HypervisorConfig(driver="command", program=str(program), accel="tcg"),
            registry=RegistryConfig(managed=True),
        )
        self.file.write_text(dump_config(self.config))
        etcd.begin(self.config)
        self.start()

    def start(self):
        def answers():
            assert self.agent.poll() is None
            with suppress(Unreachable):
                return self.client.call(requests.Users()) is not None

        self.agent = subprocess.Popen((sys.executable, "-m", "lucos.cli", "agent", "--config", self.file))
        wait_until(answers, PATIENCE_S, "the agent", 0.5)

    def kill(self):
        self.agent.kill()
        self.agent.wait()

    def luc(self, line, code=0):
        with redirect_stdout(said := io.StringIO()), redirect_stderr(said):
            try:
                main([*line.split(), "--socket", self.client.path])
            except SystemExit as end:
                ended = end.code
        print(f"{self.config.agent.site}# luc {line}\n{said.getvalue()}", flush=True)
        assert ended == code, said.getvalue()
        return said.getvalue()

    def wait_for(self, line, text):
        wait_until(lambda: text in self.luc(line), PATIENCE_S, text, 5.0)

    def log_in(self, password, **more):
        tls = ssl.create_default_context(cafile=self.config.security.ca)
        with closing(HTTPSConnection(self.config.agent.listen, WEB_PORT, context=tls)) as server:
            server.request("POST", "/auth/login", json.dumps({"user": "anna", "password": password, **more}))
            return server.getresponse().status


def story(folder):
    paris, lyon = Site(folder / "paris", "127.0.0.2"), Site(folder / "lyon", "127.0.0.3")
    join = requests.SiteJoin("127.0.0.2", paris.client.call(requests.Invite()).token)
    (token,) = re.findall(r"luc_\w+", " ".join(lyon.client.call(join, answer_timeout_s=PATIENCE_S)))
    (rules := folder / "infra.plasma").write_text("headroom($site.paris, cpu_pct, 0.1);")
    assert "planning again" not in lyon.luc(f"rules apply {rules} --yes", 5)
    lyon.client.call(requests.SiteLogin(token))
    lyon.luc(f"rules apply {rules} --yes")
    lyon.luc("user add anna --role operator")
    assert "equal share" in lyon.luc("quota set anna --cpus 4")
    forwarded = Client(lyon.client.path, "paris")
    with leading(forwarded.path, "paris"):
        (host,) = forwarded.call(requests.Releases(), answer_timeout_s=PATIENCE_S)
        assert not forwarded.call(requests.ShowPackage(host.node), answer_timeout_s=PATIENCE_S).size_bytes
    set_password(paris.client, "anna", OLD)
    lyon.luc("web enable")
    assert lyon.log_in(OLD, new_password=NEW) == 200
    assert "user password anna, by anna" in paris.luc("site settings")
    paris.wait_for("rules show", "headroom")

    paris.kill()
    assert "the primary site paris is unreachable" in lyon.luc("user add bob", 4)
    assert (lyon.log_in(NEW, new_password=OLD), lyon.log_in(NEW)) == (503, 200)
    lyon.luc("site revoke anna")
    assert lyon.log_in(NEW) == 401
    lyon.luc("site promote --force --yes")
    lyon.luc("user add bob")

    lyon.kill()
    paris.start()
    assert "not confirmed by lyon" in paris.luc("user add carl")
    lyon.start()
    paris.wait_for("user ls", "bob")
    assert "of paris: user add carl" in paris.luc("site settings")
    findings = paris.client.call(requests.Doctor(), answer_timeout_s=PATIENCE_S)
    assert "lacks 1 change" in str(findings)
    paris.luc("site settings --dismiss")
    assert "luc site follow paris" in paris.luc("site promote --new-token --yes")
    lyon.luc("site follow paris --yes")
    lyon.luc("user add dora", 5)
    assert "is the primary site" in lyon.luc("site rm paris --yes", 5)


if __name__ == "__main__":
    story(Path(sys.argv[1]))
