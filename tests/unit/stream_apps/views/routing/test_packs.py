"""Packs from the router to the stages of the tasks, without servers."""

import random
from contextlib import nullcontext, suppress

import numpy as np
import pytest

from fluvial.base.formats.packs import Pack
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.deployment.snapshots import in_flight
from fluvial.errors import DeadLetterLimitError
from fluvial.settings import Settings
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.plan.views.nodes import ID
from fluvial.stream_apps.views.messages.expiry_marks import RETENTION_HEADER
from fluvial.stream_apps.views.messages.forwarded_marks import read_forwarded_marks, via_router
from fluvial.stream_apps.views.messages.marks import mark_record
from fluvial.stream_apps.views.routing import packing
from fluvial.stream_apps.views.routing.keys import TaskChooser
from fluvial.stream_apps.views.routing.merging import SINGLE_RECORD, Merged
from fluvial.stream_apps.views.runtime.schedule import RECORD_OVERHEAD_BYTES
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.testing.memory import Deployment
from support.routed_tasks import DAY_MS, NOW_MS, Tasks, declare, fetch


@pytest.mark.parametrize("number", range(3))
def test_each_record_counts_once_whatever_routers_repeat(number, monkeypatch):
    monkeypatch.setattr(packing, "MAX_PACK_RECORDS", 3)
    rng = random.Random(number)
    tasks = Tasks()
    logs = [[], [], [PlainRecord(0, NOW_MS, None, b"invalid")]]
    for record in tasks.encode([{"k": rng.choice("abcdefg"), "n": n} for n in range(60)]):
        rng.choice(logs).append(record._replace(key=rng.choice([None, b"odd"])))
    queues = []
    for packer in (tasks.new_packer() for _ in range(3)):
        rounds = [[fetch(log[: end + rng.randrange(9)], at) for at, log in enumerate(logs)] for end in (0, 10, 60)]
        queues.append([pack for batches in rounds for pack in packer.pack(batches)])

    while queues := list(filter(None, queues)):
        tasks.deliver([rng.choice(queues).pop(0)])

    assert tasks.read("n") == list(range(60))
    assert [tasks.count(name) for name in ("records", "aggregated", "dead_lettered", "duplicates")] == [61, 60, 1, 0]
    assert {table.history.origin_offsets for table in tasks.tables} == {tuple(map(len, logs))}
    assert not any(table.history.missing_records for table in tasks.tables)
    # Neither ids nor lineages may depend on how the log is fetched, or on a restart.
    again = Tasks()
    for task, log in enumerate(tasks.logs):
        first = again.factory.new_stage(again.table.task_topic, task)
        first.process(columns_of(first.plan.topic, task, log[:4], 4))
        snapshot = first.state()
        for component in snapshot["components"].values():
            component["arrays"] = arrays_of(component["arrays"])
        again.stages[task].restore(snapshot)
        again.stages[task].process(columns_of(first.plan.topic, task, log, len(log)))
        assert len({one.stages[task].operators_of(ViewOperator)[0].runners[0].lineage for one in (tasks, again)}) == 1
    assert again.read(ID) == tasks.read(ID)


KEYS = {
    "VARCHAR": ["", "ä", "NA", None],
    "INTEGER": [0, -5, 77, None],
    "BOOLEAN": [True, False],
    "FLOAT": [0.1, -0.0, 2.5],
    "DECIMAL(38, 2)": ["1.50", "-123456789012345678901234567890123456.78"],
    "DATE": ["2024-02-29", "1960-01-01"],
    "TIME": ["12:00:01.5", "00:00:00"],
    "TIMESTAMPTZ": ["2024-01-01T00:00:00.123456Z", "1960-01-01T00:00:00.5Z"],
    "UUID": ["0E984725-C51C-4BF4-9960-E1C80E27ABA0"],
    "BLOB": [b"\xff\0", b""],
    "ENUM('a', 'b')": ["a", "b"],
}


@pytest.mark.parametrize(
    ("sql_type", "options"),
    [
        *((sql_type, "WITH (identity = 'k')") for sql_type in KEYS),
        ("VARCHAR", "WITH (identity = 'k, n')"),
        ("TIMESTAMPTZ", "WITH (time = 'k')"),
        ("INTEGER", ""),
    ],
)
def test_records_and_their_rows_go_where_producers_would_put_them(sql_type, options):
    tasks = Tasks(f"CREATE TABLE t (k {sql_type}, n INTEGER) {options};", tasks=1)
    log = tasks.encode([{"k": key, "n": 1} for key in KEYS[sql_type]])
    tasks.route(log)
    chooser = TaskChooser(tasks.table, tasks.schema, 1_000)

    expected = partition_for(fetch(log).key, 1_000).tolist()
    assert chooser.for_records(fetch([one._replace(key=None) for one in log]), tasks.schemas).tolist() == expected
    assert chooser.for_rows(next(tasks.tables[0].scan())).tolist() == expected


def test_built_in_topic_is_routed_by_its_key():
    sql = "CREATE MATERIALIZED VIEW v AS SELECT sensor_id, count(*) AS n FROM iot_readings GROUP BY ALL;"
    tasks = Tasks(sql, name="iot_readings")
    deployment = Deployment(declare(sql, 3))
    fields = {"event_time": NOW_MS, "metric": "m", "value": 1.0, "site": "s", "event_id": None}
    values = [deployment.writer("iot.readings").write({"sensor_id": name, **fields}) for name in "abcdefgh"]
    tasks.route([PlainRecord(0, NOW_MS, None, b"\0\0\0\0\1" + value[5:]) for value in values])
    chooser = TaskChooser(tasks.table, tasks.schema, 3)

    assert tasks.read("sensor_id") == list("abcdefgh")
    assert [set(chooser.for_rows(next(table.scan()))) for table in tasks.tables] == [{0}, {1}, {2}]


def test_router_with_an_older_declaration_chooses_the_same_tasks():
    old = Tasks("CREATE TABLE t (k INTEGER, n INTEGER NOT NULL CHECK (n > 0)) WITH (key = 'k');")
    new = Tasks("CREATE TABLE t (id BIGINT, n DOUBLE) WITH (key = 'id', renamed_from = {'id': 'k'});")
    log = new.encode([{"id": 10**power, "n": -1.5} for power in range(15)])
    records = fetch([one._replace(key=None) for one in log])

    tasks = TaskChooser(old.table, old.schema, 3).for_records(records, new.schemas)

    assert tasks.tolist() == partition_for(fetch(log).key, 3).tolist()


def test_latest_version_or_tombstone_wins_in_any_partition():
    tasks = Tasks("CREATE TABLE t (k BIGINT PRIMARY KEY, n INTEGER);")
    old = tasks.encode([{"k": key, "n": -1} for key in range(10)])
    new = tasks.encode([{"k": key, "n": key} for key in range(10)], NOW_MS + 1)

    tasks.route(new[:5] + [one._replace(value=None) for one in new[5:]], old)

    assert tasks.read("n") == [0, 1, 2, 3, 4]


def test_dead_letters_have_the_unchanged_record_and_its_origin():
    tasks = Tasks()
    invalid = PlainRecord(0, NOW_MS - 5, b"key", b"invalid", [("long", b"x" * 300), ("null", None)])
    packer = tasks.new_packer()
    packer.max_pack_bytes = 5_000

    tasks.deliver(packer.pack([fetch([*tasks.encode([{"k": "a" * 5_000, "n": 1}]), invalid], partition=7)]))

    large, letter = sorted(tasks.letters, key=lambda one: one["offset"])
    assert large["error_type"] == "RecordTooLarge"
    assert (letter["topic"], letter["partition"], letter["offset"]) == ("t", 7, 1)
    assert (letter["timestamp"], letter["key"], letter["payload"]) == invalid[1:4]
    assert [tuple(header.values()) for header in letter["headers"]] == invalid.headers
    assert tasks.stages[0].plan.dead_letter_topic == "t.dead-letter"


def test_limit_of_dead_letters_counts_the_records_in_a_pack():
    with pytest.raises(DeadLetterLimitError, match="30 bad records in a row"):
        Tasks().route([PlainRecord(0, NOW_MS, None, b"invalid")] * 30)


def test_failing_expression_is_reported_at_its_pack():
    tasks = Tasks("CREATE TABLE t (k VARCHAR); CREATE MATERIALIZED VIEW v AS SELECT k::INTEGER AS n FROM t;", tasks=1)
    tasks.route([])
    tasks.route(tasks.encode([{"k": "1"}, {"k": "x"}]))

    tasks.deliver(tasks.stages[0].flush(Flush(FlushReason.END_OF_RUN)).marks)

    [letter] = tasks.letters
    assert letter["error_message"].startswith("cannot compute t.fluvial-tasks.1[0]@1:")
    assert letter["error_message"].endswith("kept in t.dead-letter")


def test_backlog_before_the_router_is_one_of_its_tasks():
    tasks = Tasks(tasks=1)
    log = tasks.encode([{"k": "a" * 100, "n": n} for n in range(3)])
    merged = Merged(fetch(log), np.zeros(3, np.int64), np.full(3, SINGLE_RECORD), np.array([3]))

    tasks.deliver(tasks.new_packer().pack_merged(merged, unrouted=500))

    [stage] = tasks.stages
    assert stage.unread_offsets == 500
    schedule = stage.operators_of(ViewOperator)[0].runners[0].schedule
    assert schedule.unrefreshed_bytes == sum(len(one.value) + RECORD_OVERHEAD_BYTES for one in log)


def test_gap_between_packs_counts_as_missing(caplog):
    tasks = Tasks()
    log = tasks.encode([{"k": "a", "n": n} for n in range(9)])
    tasks.route(log[:2])

    tasks.deliver(tasks.new_packer([8]).pack([fetch(log)]))

    assert tasks.read("n") == [0, 1, 8]
    assert sum(table.history.missing_records for table in tasks.tables) == 6
    assert "6 offsets of t are missing" in caplog.text


def test_table_on_a_new_log_continues_its_offsets_and_numbers():
    tasks = Tasks(tasks=1)
    [table] = tasks.tables
    table.history = table.history.on_new_log(event_base=500, origin_offsets=[2])
    log = tasks.encode([{"k": "a", "n": n} for n in range(4)])

    tasks.route(log[:3])
    tasks.deliver(tasks.new_packer(generation=1).pack([fetch(log)]))

    assert tasks.read("n") == [2]
    assert tasks.read(ID) == [502 << 16]


def test_erased_records_are_named_by_their_origin():
    tasks = Tasks(erased={("t", 1): np.array([0])})
    log = tasks.encode([{"k": "a", "n": n} for n in range(4)])

    tasks.route(log[:2], log[2:])

    assert tasks.read("n") == [0, 1, 3]
    assert tasks.count("filtered") == 1


def test_horizon_does_not_depend_on_when_its_mark_is_forwarded():
    tasks = Tasks("CREATE TABLE t (ts TIMESTAMPTZ NOT NULL, n INTEGER) WITH (time = 'ts', retention = '1 day');", 1)
    plan = tasks.stages[0].plan
    [wrapped] = via_router(plan, [mark_record(plan, 0, RETENTION_HEADER, b"%d" % DAY_MS)]).records
    log = [PlainRecord(0, NOW_MS, wrapped.key, None, wrapped.headers)]
    [mark] = read_forwarded_marks(fetch(log), tasks.table)

    tasks.deliver(mark.records, NOW_MS + 9 * DAY_MS)
    tasks.route(log + tasks.encode([{"ts": NOW_MS - days * DAY_MS, "n": days} for days in (0, 2)]))

    assert tasks.read("n") == [0]
    assert [(one["error_type"], one["topic"], one["offset"]) for one in tasks.letters] == [("Expired", "t", 2)]


@pytest.mark.parametrize(("generation", "remaining"), [(0, []), (1, [2])])
def test_only_the_own_routers_of_a_table_let_its_events_expire(generation, remaining):
    tasks = Tasks("CREATE TABLE t (ts TIMESTAMPTZ NOT NULL, n INTEGER) WITH (time = 'ts', retention = '1 day');", 1)
    tasks.route(tasks.encode([{"ts": NOW_MS - 2 * DAY_MS, "n": 2}]))
    plan = tasks.stages[0].plan
    [wrapped] = via_router(plan, [mark_record(plan, 0, RETENTION_HEADER, b"%d" % DAY_MS)]).records
    log = [PlainRecord(0, NOW_MS, wrapped.key, None, wrapped.headers)]

    tasks.deliver(read_forwarded_marks(fetch(log), tasks.table, generation)[0].records)

    assert tasks.read("n") == remaining


def test_tails_of_a_snapshot_have_the_schemas_of_packed_records(monkeypatch):
    tasks = Tasks(tasks=1)
    tasks.route(tasks.encode([{"k": "a", "n": 1}]))
    monkeypatch.setattr(in_flight, "open_registry", lambda _: nullcontext(tasks.schemas))
    batch = columns_of(tasks.table.task_topic, 0, tasks.logs[0], len(tasks.logs[0]))

    assert dict(in_flight._read_schemas(Settings(), [batch])) == {"1": tasks.schema}


def test_damaged_pack_raises_nothing_but_a_value_error():
    record = PlainRecord(0, NOW_MS, b"key", b"value", [("name", b"text")])
    [pack] = Tasks(tasks=1).new_packer().pack([fetch([record] * 2)])

    for position in range(len(pack.value)):
        with pytest.raises(ValueError, match="incomplete"):
            Pack.decode(pack.value[:position])
        with suppress(ValueError):
            Pack.decode(pack.value[:position] + b"\xff" + pack.value[position + 1 :])
