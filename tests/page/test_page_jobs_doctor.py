"""The queue of jobs, the doctor and alerts."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Iterator

import pytest
from page_lab import PageLab
from playwright.sync_api import expect
from power_cut import power_cut
from visitor import Visitor, act, button, check, go

from lucos.api import requests
from lucos.lab import lab_down
from lucos.resources.schedulers.strategies import SchedulerSettings

JOB = '[ve]\nname = "{}"\nimage = "mini"\n[[vm]]\nname = "worker"\n[job]\n'


@pytest.fixture
def queue(lab: PageLab) -> Iterator[PageLab]:
    """`lab` has built the image."""
    name = f"q{os.getpid()}"
    try:
        yield PageLab(
            name, nodes=1, sites=1, scheduler=SchedulerSettings(strategy="queue"), registry="sqlite"
        )
    finally:
        lab_down(name)


@pytest.mark.slow
def test_a_job_runs_and_its_output_and_results_are_saved(queue: PageLab, visit: Visitor) -> None:
    page = visit(queue, "#/jobs")
    work = 'run = "echo $((6*7)); echo done >/answer"\nresults = ["/answer"]'
    act(page, "Submit job", fields={"job.luc": JOB.format("sum") + work})
    expect(page.get_by_role("row", name="sum").first).to_be_visible()
    act(page, "Submit job", fields={"job.luc": JOB.format("endless") + 'after = ["sum"]'})
    waiting = page.get_by_role("table", name="Queue").get_by_role("row", name="endless")
    act(waiting, "Set priority", fields={"Priority": "-7"})
    expect(waiting).to_contain_text("-7")
    check(page, "jobs")
    act(waiting, "Cancel job")

    history = page.get_by_role("table", name="History")
    expect(history.get_by_role("row", name="endless")).to_contain_text("cancelled")
    ended = history.get_by_role("row", name="finished")
    with page.expect_download() as log:
        act(ended, "Save log")
    assert log.value.path().read_text() == "42\n"
    with page.expect_download() as results:
        act(ended, "Save results")
    with tarfile.open(results.value.path(), "r:") as archive:
        assert archive.extractfile("answer").read() == b"done\n"
    act(ended, "Delete")
    expect(ended).to_have_count(0)


def test_the_doctor_checks_all_hosts_and_an_alert_names_a_lost_one(lab: PageLab, visit: Visitor) -> None:
    page = visit(lab, "#/jobs")
    expect(page.get_by_text("this cluster has no queue")).to_be_visible()

    go(page, "#/doctor")
    page.get_by_label("Show what passed").check()
    for host in lab.urls:
        expect(page.get_by_role("row", name=f"ok {host}").first).to_be_visible()
    page.get_by_label("Show what passed").uncheck()
    check(page, "doctor")

    go(page, "#/alerts")
    expect(page.get_by_text("until alerts have a receiver")).to_be_visible()
    # Nothing listens on this port of the lab host's own loopback.
    url, dialog = "http://127.0.0.1:9/s3cret", page.get_by_role("dialog")
    mail = {"Addresses": "ops@example.org", "Mail server": "127.0.0.1", "Port": "9"}
    for way, fields in (("Add webhook", {"URL": url}), ("Add mail", mail)):
        button(page, way).click()
        for label, value in {"Name": "ops", **fields}.items():
            dialog.get_by_label(label, exact=True).fill(value)
        button(dialog, way).click()
        expect(dialog.get_by_role("alert")).to_contain_text("nothing has changed")
        expect(dialog).not_to_contain_text("s3cret")
        button(dialog, "Cancel").click()
    lab.call(requests.AddReceiver("ops", url, test=False))
    expect(page.get_by_role("heading", name="The last 7 days")).to_be_visible()
    with power_cut(lab, "h3"):
        expect(page.get_by_role("row", name="h3").first).to_be_visible()
        check(page, "alerts")
    act(page, "Remove")
    expect(page.get_by_text("Nobody gets alerts")).to_be_visible()
