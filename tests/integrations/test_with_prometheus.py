"""Debian's Prometheus finds and scrapes a simulated LUC by the real HTTPS server, as the manual says."""

import http.client
import json
import re
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

import msgspec
import pytest
from programs import INTEGRATIONS, PATIENCE_S, run, running

from lucos.actors import address
from lucos.actors.ports import Record
from lucos.api import requests
from lucos.api.backups import TargetAccess
from lucos.api.web import Role
from lucos.control.power_states import POWER, HostPower
from lucos.control.roster import NAMES, Named
from lucos.environments.backups.records import State, TargetRecord
from lucos.lab.processes import wait_until
from lucos.model import Node, Resources
from lucos.model.energy import PowerDraw, WattsSource
from lucos.model.vefile import VeFile
from lucos.model.vm.pools import PoolRow
from lucos.monitoring.energy.accounts import ENERGY, EnergyAccount
from lucos.monitoring.metrics import MEANINGS
from lucos.overlay import Member
from lucos.resources.host.snapshots import PowerMeasured
from lucos.resources.host.symptoms import Probed, Space
from lucos.resources.messages import HOST, PoolsMeasured
from support.cells.served import served_cells
from support.ports import free_port
from support.web_luc import LOOPBACK, WebLuc

RULES, DASHBOARD = INTEGRATIONS / "prometheus/luc-rules.yml", INTEGRATIONS / "grafana/luc.json"
SHOP = VeFile('[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "db"\n')
FOLDER = '/srv/M\u00fcller "a\\b"'


class Scraped(WebLuc):
    """Its agent holds the second host for lost."""

    def members(self):
        return [Member("h1", LOOPBACK, 7410, 7411)]

    def present(self):
        return ["h1"]


@pytest.fixture
def luc(tmp_path):
    with closing(Scraped(tmp_path)) as made:
        made.enable()
        made.root.call(requests.Run(file=SHOP))
        if made.luc.fleet.where("shop.db") != "h1":
            made.root.call(requests.Migrate("shop.db", "h1"))
        target, state = TargetRecord("nas", TargetAccess("/mnt/nas", "key")), State("nas", "shop", 60.0)
        for key, value in {
            NAMES.key("h2"): Named("", "127.0.0.2"),
            POWER.key("h2"): HostPower(Node("h2", Resources())),
            ENERGY.key("h2"): EnergyAccount(0, (100, 200), 10),
            target.key: target,
            state.key: state,
        }.items():
            made.luc.registry.records[key] = Record(key, msgspec.json.encode(value), 1)
        made.luc.simulation.transmit(
            "h1", "test", address("h1", HOST), Probed((Space(FOLDER, 1 << 40, 2 << 40),))
        )
        measured = PowerMeasured(PowerDraw(200, WattsSource.BMC), {WattsSource.BMC: 6000})
        made.luc.simulation.transmit("h1", "test", address("h1", HOST), measured)
        pools = PoolsMeasured((PoolRow("fast", "h1", "/srv/fast", 2 << 40, 1 << 40),))
        made.luc.simulation.transmit("h1", "test", address("h1", HOST), pools)
        made.pass_time(5.0)
        yield made


def test_the_rules_are_valid_and_fire_when_they_should():
    run("promtool", "check", "rules", "--lint-fatal", RULES)
    run("promtool", "test", "rules", Path(__file__).with_name("rules-test.yml"))
    used = {*re.findall(r"luc_(\w+)", RULES.read_text() + DASHBOARD.read_text())}
    assert used <= MEANINGS.keys()


@contextmanager
def prometheus(tmp_path, url, token, ca, more=""):
    (tmp_path / "luc-token").write_text(token + "\n")
    (tmp_path / "luc-ca.pem").write_bytes(ca.read_bytes())
    job = re.findall(
        r"```yaml\n(.*?)```", (INTEGRATIONS.parent / "docs/how-to/metrics.md").read_text(), re.DOTALL
    )[0]
    job = (
        job.replace("/etc/prometheus", str(tmp_path)).replace("https://192.0.2.1:7443/metrics/targets", url)
        + more
    )
    file, port = tmp_path / "prometheus.yml", free_port()
    file.write_text(f"global: {{scrape_interval: 5s, evaluation_interval: 5s}}\nrule_files: [{RULES}]\n{job}")
    run("promtool", "check", "config", file)

    def ask(query):
        with suppress(ConnectionError), closing(http.client.HTTPConnection(LOOPBACK, port)) as server:
            server.request("GET", f"/api/v1/query?{urlencode({'query': query})}")
            with server.getresponse() as answer:
                if answer.status != 503:  # it starts
                    return json.load(answer)["data"]["result"]
        return []

    def answered(query):
        wait_until(lambda: bool(ask(query)), PATIENCE_S, query, 1.0)
        return ask(query)

    data, listen = f"--storage.tsdb.path={tmp_path / 'data'}", f"--web.listen-address={LOOPBACK}:{port}"
    with running("prometheus", f"--config.file={file}", data, listen):
        yield answered


def test_prometheus_scrapes_all_metrics_and_answers_the_dashboard(luc, tmp_path):
    assert [luc.http("", path).status for path in ("/metrics", "/metrics/targets")] == [401, 401]
    assert not run("promtool", "check", "metrics", input=luc.root.call(requests.Metrics()))
    with prometheus(tmp_path, f"{luc.url}/metrics/targets", luc.token("prometheus"), luc.ca) as answered:
        scraped = answered('{__name__=~"luc_.+",instance="h1"}')
        of_one_site = {f"luc_{name}" for name in MEANINGS.keys() - {"site_fault"}}
        assert {each["metric"]["__name__"] for each in scraped} == of_one_site
        assert answered("luc_host_drive_free_bytes")[0]["metric"]["folder"] == FOLDER
        assert answered('ALERTS{alertname="LucHostDown"}')[0]["metric"]["instance"] == "h2"
        for panel in json.loads(DASHBOARD.read_text())["panels"]:
            answered(
                re.sub(r"\$(host|ve)", ".*", panel["targets"][0]["expr"].replace("$__rate_interval", "5m"))
            )


def test_one_job_scrapes_a_site_behind_nat(tmp_path):
    with served_cells(tmp_path, hidden=True) as cells:
        cells.paris.call(requests.SiteLogin(cells.token))
        token = cells.paris.call(requests.CreateToken("prometheus", Role.LOOK)).secret
        for site in (cells.paris, cells.lyon):
            site.call(requests.Run(file=SHOP))
        cells.run(cells.net.exchange())
        url = f"{cells.serve_https()}/metrics/targets?sites=all"
        ca = Path(cells.net["paris"].config.security.ca)
        with prometheus(tmp_path, url, token, ca, "    honor_labels: true\n") as answered:
            for site in ("paris", "lyon"):
                answered(f'luc_vm_info{{site="{site}",instance="h1",vm="shop.db",exported_site=""}}')
            with cells.lyon_cut():
                assert [it["metric"]["site"] for it in answered('ALERTS{alertname="LucHostDown"}')] == [
                    "lyon"
                ]
