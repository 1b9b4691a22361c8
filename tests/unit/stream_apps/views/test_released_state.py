"""Views continue from the checkpoints and segments that releases have written; see `support.view_recordings`."""

import pkgutil
import re
from typing import get_args

import pytest

from fluvial.settings import WorkerSettings
from fluvial.stream_apps.declare.alerts import ROW_HEADER
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views import nodes
from fluvial.stream_apps.views.deployment.table_starter import TableStarter
from fluvial.stream_apps.worker.first_offsets import TableLogs
from support.dataflows import use_tiny_thresholds
from support.record_views import list_contents
from support.view_recordings import (
    RECORDED_SCHEMA_ID,
    RECORDINGS,
    Published,
    ViewWorker,
    deploy,
    load_snapshots,
    read_recordings,
)

RELEASES = sorted(path.name.partition(".")[0] for path in RECORDINGS.glob("*.cbor.xz"))
NEWEST_RELEASE = "5b494b0b"


def choose_mark(release, name):
    """CI runs all recordings of the newest release, and two of each other one."""
    if name in ("fold", "total"):
        return pytest.mark.slow
    return pytest.mark.extended if release == NEWEST_RELEASE else pytest.mark.trial


CASES = [
    pytest.param(recording, id=f"{release}-{name}", marks=choose_mark(release, name))
    for release in RELEASES
    for name, recording in read_recordings(release).items()
]
# The recordings of the next release must have these.
UNRELEASED_NODES = ()
UNRELEASED_KINDS = set()
COPY_LAYOUTS = ["fold", "fold, no identity", "accumulate", "no identity", "total", "no version", "change data"]
# These decide what is published at an offset. The recordings were made with smaller values, and would not notice a change.
THRESHOLDS = {
    "dataflow.dataflow.OUTPUT_BYTES": 8 << 20,
    "dataflow.dataflow.PASSES_PER_REFRESH": 8,
    "nodes.backlog_sorting.MANY_SCOPES": 8_192,
    "nodes.backlog_sorting.MAX_ROWS_PER_SCOPE": 8,
    "nodes.backlog_sorting.MAX_SORTED_BYTES": 2 << 30,
    "storage.external_sort.LAST_PORTION_SCALE": 1.125,
    "storage.external_sort.SAMPLES_PER_PORTION": 64,
    "nodes.joining.COALESCED_BATCHES": 32,
    "runtime.schedule.REFRESH_BYTES": 8 << 20,
    "tables.fold_input.WAITING_BYTES": 6 << 20,
    "storage.portions.BYTES_PER_REFRESH": 16 << 20,
    "storage.portions.MAX_DIRTY_REGIONS": 200_000,
    "storage.portions.ROWS_PER_REFRESH": 400_000,
    "nodes.recomputing.READS_PER_CHANGE": 4,
    "nodes.recomputing.STATEMENTS_PER_REFRESH": 200,
    "nodes.reducing.MIN_FOLDED_ROWS": 8_192,
    "nodes.top_n.MIN_SAVING": 4,
    "nodes.top_n.SPARE_ROWS": 500,
    "messages.shuffle.PIECE_BYTES": 512 << 10,
    "messages.shuffle.ROWS_PER_STREAM": 20_000,
    "storage.store.LARGE_BYTES": 1 << 20,
    "storage.store.MERGE_STEP_BYTES": 128 << 20,
    "storage.store.SEALED_ROWS": 32_000,
    "storage.store.SEGMENT_BYTES": 8 << 20,
    "storage.store.SMALL_ROWS": 1_000,
}


def open_worker(recording):
    # Release 0.3 had only the first plan.
    digests = recording.get("digests") or {"v": as_first_plan(deploy(recording["sql"]).catalog.views[-1]).digest}
    worker = ViewWorker(recording["sql"], recording["schemas"], tuple(digests.items()))
    assert worker.view.digest == digests["v"]
    return worker


def restore(recording, moment):
    worker = open_worker(recording)
    worker.rows = dict(moment["rows"])
    snapshots = load_snapshots(moment)
    for place, stage in worker.stages.items():
        new_tables = [step.name for step in stage.plan.tables if step.name not in snapshots[place]["components"]]
        assert stage.restore(snapshots[place]) == new_tables
    return worker


def append_recorded(worker, records):
    for record in records:
        worker.append(Published(*record), RECORDED_SCHEMA_ID)


def group_by_topic(records, plan):
    """Dead letters are only counted, so that their messages can be improved. Alerts had no rows until 0.5."""
    by_topic = {}
    for topic, *fields, headers in records:
        fields.append({name: value for name, value in headers.items() if name != ROW_HEADER})
        by_topic.setdefault(topic, []).append(None if topic == plan.dead_letter_topic else fields)
    return by_topic


@pytest.mark.parametrize("recording", CASES)
def test_same_log_gives_the_records_that_the_release_has_published(recording, monkeypatch):
    """The old worker may have published them before it was killed. Other records would leave orphan rows."""
    use_tiny_thresholds(monkeypatch)
    for moment in recording["moments"]:
        if moment is recording["moments"][-1]:  # every read of a file decodes it
            monkeypatch.setattr("fluvial.stream_apps.views.storage.cache.MAX_RECENT_BYTES", 0)
            monkeypatch.setattr("fluvial.stream_apps.views.storage.cache.FREQUENT_SHARE", 0)
        worker = restore(recording, moment)
        for place, stage in worker.stages.items():
            append_recorded(worker, recording["logs"][place])
            expected = recording["published"][place][moment["published_counts"][place] :]
            assert group_by_topic(worker.process(place), stage.plan) == group_by_topic(expected, stage.plan), place


@pytest.mark.trial
@pytest.mark.parametrize("recording", CASES)
def test_own_marks_and_shuffles_lead_to_the_rows_of_the_release(recording):
    assert recording["rows"]
    for moment in recording["moments"]:
        worker = restore(recording, moment)
        for place, end in moment["log_ends"].items():
            append_recorded(worker, recording["logs"][place][:end])
        append_recorded(worker, recording["inputs"][moment["sent_inputs"] :])
        while places := worker.list_unread_places():
            for place in places:
                for record in worker.process(place):
                    worker.append(record)
            worker.write_marks()
        assert sorted(worker.rows.values()) == sorted(recording["rows"].values())


def start_tables(worker, snapshots, log_starts):
    # A copy has only the columns that its view reads. A repetition has the others too, so it is kept as a dead letter.
    worker.expected_errors = {"Conflict"}
    logs = TableLogs(lambda *place: log_starts[place])
    for place, stage in worker.stages.items():
        snapshot = snapshots[place]
        stage.restore(TableStarter(stage, snapshot, WorkerSettings(), logs).add_first_states(snapshot))
        assert stage.next_offset >= log_starts[place]


@pytest.mark.extended
@pytest.mark.parametrize("name", COPY_LAYOUTS)
@pytest.mark.parametrize("log", ["deleted", "shortened", "deleted after the upgrade"])
def test_a_copy_becomes_the_table_if_its_records_are_gone(name, log, monkeypatch):
    recording = read_recordings("241407b9")[name]
    use_tiny_thresholds(monkeypatch)
    moment = recording["moments"][0]
    snapshots = load_snapshots(moment)
    ends = {place: snapshot["components"]["v"]["next_offset"] for place, snapshot in snapshots.items()}
    worker = open_worker(recording)
    start_tables(worker, snapshots, ends if log == "deleted" else {place: end // 2 for place, end in ends.items()})
    if log == "deleted after the upgrade":
        snapshots = {place: stage.state() for place, stage in worker.stages.items()}
        worker = open_worker(recording)
        start_tables(worker, snapshots, ends)
    worker.rows = dict(moment["rows"])
    for place, stage in worker.stages.items():
        if stage.plan.tables:
            append_recorded(worker, recording["logs"][place])
            expected = recording["published"][place][moment["published_counts"][place] :]
            published = group_by_topic(worker.process(place), stage.plan)
            assert len(published.pop(stage.plan.dead_letter_topic, ())) == len(worker.dead_letters)
            assert published == group_by_topic(expected, stage.plan), place
            while worker.dead_letters:
                differing = re.search(r"other values in (.*?)\. ", worker.dead_letters.pop()["error_message"])[1]
                assert set(differing.split(", ")).isdisjoint(worker.view.fields_of(place[0]))
            table, view = (branch.operator for branch in stage.branches)
            assert not table.table.history.missing_records
            # The erasure names this column, and 0.3 has ignored it in a view that does not read it.
            assert view.shares or "meter" not in worker.view.fields_of(table.table.declared.name)


@pytest.mark.extended
def test_recordings_have_every_kind_of_node():
    recordings = [recording for release in RELEASES for recording in read_recordings(release).values()]
    recorded = [node for recording in recordings for node in open_worker(recording).view.nodes]
    classes = {value for value in vars(nodes).values() if isinstance(value, type) and issubclass(value, nodes.Node)}
    assert set(map(type, recorded)) == classes - {nodes.Node, *UNRELEASED_NODES}
    kinds = {node.kind for node in recorded if isinstance(node, nodes.Recompute)}
    assert kinds == set(get_args(nodes.Kind)) - UNRELEASED_KINDS


@pytest.mark.extended
def test_recordings_have_every_kind_of_unfinished_work():
    moments = [moment for recording in read_recordings("241407b9").values() for moment in recording["moments"]]
    contents = set().union(*(list_contents(load_snapshots(moment)) for moment in moments))
    assert all(moment["segments"] for moment in moments)
    assert contents >= {
        "alerts",
        "input.incomplete.#.#",
        "input.merge",
        "nodes.inbox.#.#",
        "nodes.node#.dirty",
        "nodes.node#.failed",
        "nodes.node#.queue#.#",
        "nodes.node#.stale",
        "nodes.node#.store#.merge",
        "nodes.purges",
    }


def test_thresholds_that_decide_the_output_are_the_released_ones():
    assert {name: pkgutil.resolve_name(f"fluvial.stream_apps.views.{name}") for name in THRESHOLDS} == THRESHOLDS
