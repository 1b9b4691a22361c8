"""The endurance run without servers: its load gives the expected tables, and an error costs no other verdict."""

import json
import random
import sys
import time
from unittest import mock

import pytest

from fluvial.operations.audit.views.reference import ViewReference, compare_rows, list_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_undeployed_catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.testing.memory import Deployment, EncodedEvent, MemoryWorker
from support.all_tables import table_differences
from support.settings import configured
from support.trials import endurance, long_trial, plain_producer, rides, shop, visits
from support.trials.ceilings import StateArray
from support.trials.endurance import EnduranceTrial
from support.trials.processes import Processes

START_MS = 1_800_000_000_000


@pytest.mark.slow
def test_the_records_of_visits_and_rides_give_the_expected_tables(tmp_path, monkeypatch):
    (tmp_path / "visits.py").write_text(visits.DECLARATION)
    (tmp_path / "rides.sql").write_text(rides.TABLES + rides.VIEWS)
    files = f"{tmp_path}/visits.py,{tmp_path}/rides.sql"
    settings = configured(Settings(), worker={"declarations": files, "shipped": False})
    catalog = load_undeployed_catalog(settings)
    deployment = Deployment(catalog)
    worker = MemoryWorker(deployment)
    client = mock.MagicMock()
    client.produce = lambda topic, value, key, on_delivery: worker.publish_records(
        topic, [EncodedEvent({}, key, value, 0)]
    )
    client.__enter__().schema_id = lambda subject, schema: deployment.ids[subject.removesuffix("-value")]
    for name in ("Producer", "Registry"):
        monkeypatch.setattr(plain_producer, name, lambda configuration: client)
    monkeypatch.setattr(plain_producer, "LONGEST_DELAY_MS", 5_000)
    monkeypatch.setattr(rides, "RIDER_COUNT", 10)
    rng = random.Random(1)
    producers = [
        visits.VisitProducer(settings, catalog, rng, START_MS),
        rides.RideProducer(settings, catalog, rng, 0.2),
        plain_producer.PlainProducer(settings, catalog, ["iot.readings"], rng),
    ]
    for now_ms in range(START_MS, START_MS + 15_000, 100):
        for producer in producers:
            producer.advance(now_ms)
    tables = worker.run().tables

    events = {topic: sent for producer in producers for topic, sent in producer.sent.items()}
    expected = visits.expected_visit_tables(events)
    for view in catalog.select_views(",".join(expected)):
        assert table_differences(view, tables[view.name], expected[view.name]) == []
    others = [view for view in catalog.views if view.name not in expected]
    inputs = {name: table for view in others for name, table in view.tables.items()}
    reference = ViewReference(open_database(1 << 28), inputs.values(), [view.declared for view in others])
    rides.fill_reference(reference, events)
    for view in others:
        rows = [tuple(row.values()) for row in tables[view.name]]
        assert rows
        assert not compare_rows(list_rows(reference.compute(view.name)), rows)


def test_a_run_gives_every_verdict_and_keeps_its_samples_although_a_comparison_fails(tmp_path, monkeypatch):
    now = [0.0]
    for module in (endurance, long_trial):
        monkeypatch.setattr(module, "time", mock.Mock(monotonic=lambda: now[0], time=time.time))
    monkeypatch.setattr(long_trial, "SAMPLE_SECONDS", 200.0)
    monkeypatch.setattr(long_trial, "FAULT_SECONDS", 120.0)
    monkeypatch.setattr(endurance, "expected_tables", mock.Mock(side_effect=KeyError("table")))
    monkeypatch.setattr(endurance.ceilings, "list_arrays", lambda _: [StateArray("city_riders", "input.0.0", 2 << 20)])
    monkeypatch.setattr(endurance.ceilings, "count_copies", lambda _: endurance.ceilings.STORED_COPIES)
    producer = mock.Mock(sent={rides.RIDES: [], "iot.readings": []})
    for module, name in ((shop, "ShopServices"), (visits, "VisitProducer"), (rides, "RideProducer")):
        monkeypatch.setattr(module, name, mock.Mock(return_value=producer))
    log = tmp_path / "kafka-1" / "data" / "rides-0" / "0.log"
    log.parent.mkdir(parents=True)
    log.write_bytes(random.Random(1).randbytes(10_000))

    trial = EnduranceTrial(3600, 1, mock.Mock(settings=Settings(), directory=tmp_path), tmp_path)
    service = mock.Mock(
        environment={}, **{"process.pid": None, "process.poll.return_value": 0}
    )  # to psutil, this process
    by_name = dict.fromkeys([*trial.SERVICES, "apply"], service)
    trial.processes = mock.Mock(Processes, by_name=by_name, violations=[], peak_mb={"sink-1": 700.0})
    trial.commands = mock.Mock(environment={})
    for name in ("catalog", "_checkpoints", "_separate", "_declare", "_follow_checkpoints", "_finish_sending"):
        setattr(trial, name, mock.Mock())
    trial._start_producer = lambda stack: producer
    trial._require_equal_views = lambda events: trial.add_violation("I8: a view differs")

    def wait(least, most=None):
        now[0] += least
        trial.observe()

    trial.wait = wait
    outcome = trial.run()

    assert [line for line in outcome.violations if not line.startswith("I7")] == [
        "error in the comparison with independent SQL: KeyError('table')",
        "I8: a view differs",
    ]
    assert {
        "I7: over its ceiling: state of city_riders: 2.00 of at most 1.26 MB",
        "I7: over its ceiling: sink-1: 700 of at most 600 MB of memory",
        "I7: never measured: disk of a worker",
    } <= set(outcome.violations)
    assert "I7: never measured: disk of a broker, logs" not in outcome.violations
    assert sum("wipe worker-1" in fault for fault in outcome.faults) > 2
    samples = [json.loads(line) for line in trial.levels.path.read_text().splitlines()]
    assert sum("arrays" in sample for sample in samples) > 20


KILLED_WHILE_STOPPING = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("starting worker", flush=True)
signal.sigwait([signal.SIGTERM])
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize(("failpoints", "violations"), [("worker.between-publish-and-ack=kill", 0), ("", 1)])
def test_only_a_failpoint_may_kill_a_stopping_service(failpoints, violations, tmp_path):
    killed = []
    processes = Processes(tmp_path, killed.append)
    processes.add("worker", (sys.executable, "-c", KILLED_WHILE_STOPPING), {})
    processes.start("worker", failpoints)
    processes.stop("worker")
    assert len(processes.violations) == violations
    assert len(killed) == 1 - violations
