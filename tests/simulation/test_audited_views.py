"""An audit of several views reads each record once, waits for all views at once, and stays right while the log changes."""

import random
from collections import Counter

import pytest

from fluvial.operations.audit.auditor import Auditor
from fluvial.operations.audit.options import RowAuditOptions
from fluvial.operations.audit.views.reference import OFFSET, ViewReference
from fluvial.operations.running.publishing import PublishingProgress
from support.lifecycle import application
from support.lifecycle.comparison import require_equal_views
from support.lifecycle.model import Model
from support.lifecycle.producer import ERASED_CUSTOMER, Producer
from support.lifecycle.running import SequenceRun, declare_first
from support.lifecycle.simulated_site import simulate
from support.lifecycle.steps import parse_sequence

pytestmark = pytest.mark.extended


class AuditRun(SequenceRun):
    """Changes the deployment before the audit reads each Cassandra table."""

    def __init__(self, change):
        super().__init__(parse_sequence("identity"), 0)
        self.change = change

    def take_steps(self, site):
        self.site = site
        site.group(site.settings.worker.group).descriptions = {}  # the audit follows the positions in the commits
        model = Model(declare_first(self.sequence))
        self.producer = Producer(site, model, random.Random(self.seed))
        for _ in range(2):
            self.producer.send_round()
        require_equal_views(site, model)
        site.wait_until_stored()
        self.views = Auditor(site.settings, site.catalog, [], self.report).audit(RowAuditOptions()).views

    def report(self, update):
        if update.message == "reading its Cassandra table":
            self.change(self)
            self.site.wait_until_stored()

    def nothing(self):
        pass

    def send_round(self):
        self.producer.send_round()

    def erase(self):
        self.producer.send_round()
        self.site.run_fluvial(["erase", "--key", f"customer={ERASED_CUSTOMER}", "--yes"], None, lambda: None)


@pytest.mark.parametrize(
    "change", [AuditRun.nothing, AuditRun.send_round, pytest.param(AuditRun.erase, marks=pytest.mark.trial)]
)
def test_views_share_the_records_of_their_tables(change, monkeypatch):
    monkeypatch.setattr(application, "RETENTION_DAYS", 10_000)
    reads = Counter()
    add_records = ViewReference.add_records

    def count_and_add(reference, table_name, records, partition=0):
        if OFFSET in records.schema.names:
            reads.update((table_name, partition, offset) for offset in records[OFFSET].to_pylist())
        add_records(reference, table_name, records, partition)

    monkeypatch.setattr(ViewReference, "add_records", count_and_add)
    waits = []
    wait = PublishingProgress.wait
    monkeypatch.setattr(PublishingProgress, "wait", lambda *arguments: waits.append(wait(*arguments)) or waits[-1])
    run = AuditRun(change)

    failure, log = simulate(run)

    print(*log, sep="\n")
    assert failure is None, failure
    assert len(run.views) == 4
    assert [view for view in run.views if view.problems or view.doubts or view.notes] == []
    assert all(view.equal or view.not_compared for view in run.views)
    assert any(view.not_compared for view in run.views) == (change is not AuditRun.nothing)
    if change is AuditRun.nothing:
        assert all(view.equal for view in run.views)
    if change is not AuditRun.erase:
        assert set(reads.values()) == {1}
        # Events that arrive during the audit cost one further wait.
        assert waits == [{}] * (1 if change is AuditRun.nothing else 2)
