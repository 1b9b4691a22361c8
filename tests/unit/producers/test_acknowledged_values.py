"""Whatever way it takes, an acknowledged value is in its table once, or in a dead letter.

Senders split rows into parts, repeat requests at other gateways, and contradict themselves. Workers restart, and read the log in
random batches. All values differ, so each can be traced.
"""

import random
from collections import Counter
from datetime import UTC, datetime
from itertools import count

import pytest

from fluvial import Declaration
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.operations.audit.views.reference import OFFSET, ViewReference, list_rows
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.database import open_database
from fluvial.stream_apps.views.messages.sender_headers import with_sender_columns
from fluvial.stream_apps.views.storage import store
from fluvial.stream_apps.views.tables.decoding import events_to_arrow
from support.gateway_ingest import NOW_MS
from support.table_rows import decode, rows_of
from support.view_runs import ViewRun
from support.ways_in import STATION, TABLE, TIME, WAYS, Destination

MEASURES = ("a", "b", "c")
COLUMNS = f"{STATION} VARCHAR NOT NULL, {TIME} TIMESTAMPTZ NOT NULL, a BIGINT, b BIGINT, c BIGINT"
VIEWS = f"""CREATE MATERIALIZED VIEW all_rows AS FROM {TABLE};
CREATE MATERIALIZED VIEW totals AS SELECT {STATION}, count(*) AS n, sum(a)::BIGINT AS a, max(b) AS b FROM {TABLE} GROUP BY ALL;"""
# The ways whose messages may be parts of rows, and which identify them by series and time.
PARTIAL_WAYS = [name for name in WAYS if name.startswith("line-") or name.endswith(("senml", "preset", "sparkplug"))]
KEYED_WAYS = ["http-json", "http-combined", "http-ndjson", "grpc"]
# A table has either a source or producers, so the copier's records differ in their schema.
OWN_WAYS = [name for name in WAYS if not name.startswith("external-")]


class Fleet:
    """Senders, gateways and workers around one table."""

    def __init__(self, seed, columns, options, folder):
        self.rng = random.Random(seed)
        self.values = count(1)
        self._requests = count()
        self._definition = columns, options, folder
        self.gateway = Destination(*self._definition)
        with_options = f" WITH ({options})" if options else ""
        self.catalog = Catalog([Declaration.from_sql(f"CREATE TABLE {TABLE} ({columns}){with_options}; {VIEWS}")])
        self.table = self.catalog.tables[TABLE]
        self.workers = ViewRun(self.catalog)

    def event(self, second, names=MEASURES, station=None):
        time = datetime.fromtimestamp(NOW_MS // 1000 - 10_000 + second, UTC).isoformat()
        station = station or f"g/s{self.rng.randrange(5)}"
        return {STATION: station, TIME: time, **{name: next(self.values) for name in names}}

    async def send(self, way, events, attempts=1):
        """Return the request, for a later `retry`."""
        request = way, events, f"request-{next(self._requests)}" if way not in PARTIAL_WAYS else None
        await self._attempt(*request)
        for _ in range(attempts - 1):
            await self.retry(request)
        return request

    async def retry(self, request):
        """Send a request to a gateway that knows nothing of the others."""
        self.gateway = Destination(*self._definition)
        await self._attempt(*request)

    async def _attempt(self, way, events, key):
        self.gateway.idempotency_key = key
        self.gateway.headers = []
        records = await WAYS[way].send(self.gateway, events)
        assert records, way
        self.append(records, self.gateway.headers or [()] * len(records))

    def append(self, records, headers):
        partitions = partition_for(spans_from_strings([key for key, _ in records]), self.workers._partitions)
        for (key, value), own_headers, partition in zip(records, headers, partitions.tolist(), strict=True):
            self.workers._append((TABLE, partition), key, value, tuple(own_headers))
            if self.rng.random() < 0.1:
                self.workers.read_once([(TABLE, partition)])
        if self.rng.random() < 0.1:
            self.workers.restart()

    def finish(self):
        """Return the rows of the table, and those of its dead letters. The audit must expect the same."""
        self.workers.catch_up()
        reference = ViewReference(open_database(1 << 28), [self.table], [view.declared for view in self.catalog.views])
        for (topic, partition), log in self.workers._logs.items():
            if topic == TABLE and (events := [record for record in log if record.value is not None]):
                records = columns_of(topic, partition, events, len(log))
                decoded = decode(self.table, [record.value for record in events])
                rows = events_to_arrow(self.table, decoded, records.offset.argsort(), reference.schema_of(TABLE))
                rows = with_sender_columns(rows.append_column(OFFSET, [records.offset]), records, records.offset)
                reference.add_records(TABLE, rows, partition)
        for view in self.catalog.views:
            assert Counter(self.workers.rows[view.name].values()) == Counter(list_rows(reference.compute(view.name)))
        assert {letter["error_type"] for letter in self.workers.failures} <= {"Conflict"}
        payloads = [letter["payload"] for letter in self.workers.failures]
        names = [column.name for column in self.table.columns]
        rows = [dict(zip(names, row, strict=True)) for row in self.workers.rows["all_rows"].values()]
        return rows, rows_of(self.table, decode(self.table, payloads)) if payloads else []


def list_values(rows):
    return [row[name] for row in rows for name in MEASURES if row.get(name) is not None]


def split_event(event):
    return [{STATION: event[STATION], TIME: event[TIME], name: event[name]} for name in MEASURES]


@pytest.fixture(autouse=True)
def small_files(monkeypatch):
    """The original of a repetition is then in one of many files."""
    monkeypatch.setattr(store, "SEALED_ROWS", 4)
    monkeypatch.setattr(store, "SMALL_ROWS", 2)


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.extended)])
@pytest.mark.parametrize("identity", ["", f"{STATION}, {TIME}", f"{STATION}, n"])
async def test_events(tmp_path, identity, seed):
    options = f"key = '{STATION}', time = '{TIME}'" + (identity and f", identity = '{identity}'")
    fleet = Fleet(seed, f"{COLUMNS}, n BIGINT", options, tmp_path)
    rng = fleet.rng
    seconds = count()
    sent, refused = [], []
    has_time_identity = TIME in identity
    for way in rng.sample(OWN_WAYS * 2, 2 * len(OWN_WAYS)):
        numbers = [next(seconds) for _ in range(rng.randint(1, 4))]
        # With a null in the identity, an event has none.
        has_numbers = identity.endswith("n") and rng.random() < 0.7
        events = [fleet.event(number) | ({"n": number} if has_numbers else {}) for number in numbers]
        is_identified = has_time_identity or has_numbers
        can_retry = is_identified or way in (*PARTIAL_WAYS, *KEYED_WAYS, "http-cloudevents")
        attempts = rng.randint(1, 3) if can_retry else 1
        sent += events
        if "line-protocol" in way and not has_numbers:
            parts = [part for event in events for part in split_event(event)]
            await fleet.send(way, rng.sample(parts, len(parts)), attempts)
        else:
            await fleet.send(way, events, attempts)
        earlier = rng.choice(sent)
        if rng.random() < 0.5:
            other = earlier | {name: next(fleet.values) for name in MEASURES}
            await fleet.send(rng.choice(OWN_WAYS), [other])
            (refused if has_time_identity or "n" in other else sent).append(other)
    late_parts = []
    for way in PARTIAL_WAYS:
        first, *others = split_event(fleet.event(next(seconds)))
        for part in (first, *others):
            await fleet.send(way, [part], attempts=2)
        sent.append(first)
        late_parts += others

    rows, letters = fleet.finish()
    (refused if has_time_identity else sent).extend(late_parts)
    assert sorted(list_values(rows)) == sorted(list_values(sent))
    assert len(rows) == len(sent)
    assert set(list_values(letters)) == set(list_values(refused))


async def test_conflicts_name_their_columns_and_a_remedy(tmp_path):
    fleet = Fleet(0, COLUMNS, f"time = '{TIME}', identity = '{STATION}, {TIME}'", tmp_path)
    event = fleet.event(0, "ab")
    await fleet.send("http-json", [event, event | {"b": None}])
    await fleet.send("line-protocol-bucket", [split_event(event | {"c": 9})[2], split_event(event | {"c": 9})[0]])
    rows, _ = fleet.finish()
    other_values, late_part = (letter["error_message"] for letter in fleet.workers.failures)
    assert list_values(rows) == [1, 2]
    assert "has the same identity (station, event_time), but other values in b. To replace that event" in other_values
    assert "it adds c to an event" in late_part
    assert "declare PRIMARY KEY (station, event_time)" in late_part


async def test_original_is_found_in_the_batch_and_at_another_time(tmp_path):
    fleet = Fleet(0, COLUMNS, f"time = '{TIME}', identity = '{STATION}, a'", tmp_path)
    event = fleet.event(0)
    await fleet.send("http-json", [event, event])
    fleet.workers.catch_up()
    await fleet.send("http-json", [event | {TIME: fleet.event(1)[TIME]}, event])
    rows, _ = fleet.finish()
    [letter] = fleet.workers.failures
    assert list_values(rows) == [1, 2, 3]
    assert f"but other values in {TIME}." in letter["error_message"]


async def test_table_can_expect_conflicts(tmp_path):
    fleet = Fleet(0, COLUMNS, f"identity = '{STATION}, a', on_conflict = 'ignore'", tmp_path)
    event = fleet.event(0)
    await fleet.send("http-json", [event, event | {"b": 7}])
    rows, letters = fleet.finish()
    assert (list_values(rows), letters) == ([1, 2, 3], [])


async def test_retry_of_telegraf_may_have_further_lines(tmp_path):
    fleet = Fleet(0, COLUMNS, f"key = '{STATION}', time = '{TIME}'", tmp_path)
    lines = [part for second in range(3) for part in split_event(fleet.event(second))]
    for end in (3, 4, 9):
        await fleet.send("line-protocol-bucket", lines[:end])
    rows, letters = fleet.finish()
    assert sorted(list_values(rows)) == [1, 2, 3, 4, 7, 8, 9]
    assert list_values(letters) == [4, 5, 6]


@pytest.mark.parametrize("identity", ["", f", identity = '{STATION}, {TIME}'", f", identity = '{STATION}, a'"])
@pytest.mark.parametrize(
    ("path", "content_type", "body"),
    [
        (
            f"/v1/topics/{TABLE}/events",
            "application/json",
            '[{"station": "s", "a": 1, "b": 5}, {"station": "s", "a": 2, "b": 5}]',
        ),
        (f"/api/v2/write?bucket={TABLE}", "text/plain", "m,station=s a=1i\nm,station=s b=5i\nm,station=s a=2i,b=5i"),
        (
            f"/v1/topics/{TABLE}/events",
            "application/senml+json",
            '[{"bn": "s:", "n": "a", "v": 1}, {"n": "b", "v": 5}, {"n": "a", "v": 2}, {"n": "b", "v": 5}]',
        ),
    ],
)
async def test_events_without_a_time_stay_apart_and_their_retries_count_once(
    tmp_path, identity, path, content_type, body
):
    options = f"key = '{STATION}', time = '{TIME}', missing_time = 'received'{identity}"
    fleet = Fleet(0, COLUMNS, options, tmp_path)
    for delay_ms in (0, 5_000):
        gateway = Destination(COLUMNS, options, tmp_path)
        gateway.ingest.clock_ms = lambda delay_ms=delay_ms: NOW_MS + delay_ms
        gateway.idempotency_key = "one"
        fleet.append(await gateway.post(path, [body], content_type), gateway.headers)
    rows, letters = fleet.finish()
    assert [(row["a"], row["b"]) for row in sorted(rows, key=lambda row: row[TIME])] == [(1, 5), (2, 5)]
    assert letters == []


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.extended)])
@pytest.mark.parametrize("options", ["", f"version = '{TIME}'"])
async def test_changing_rows(tmp_path, options, seed):
    fleet = Fleet(seed, f"{COLUMNS}, PRIMARY KEY ({STATION})", options, tmp_path)
    rng = fleet.rng
    # The time of each record, and what it does to the measures.
    updates = {f"g/s{number}": [] for number in range(12)}
    requests = []
    for second in rng.sample(range(120), 120):
        station = rng.choice(list(updates))
        way = rng.choice(rng.choice([PARTIAL_WAYS, PARTIAL_WAYS, KEYED_WAYS, OWN_WAYS]))
        event = fleet.event(second, rng.sample(MEASURES, rng.randint(1, 2)), station)
        stated = {name: event.get(name) for name in MEASURES if name in event or way not in PARTIAL_WAYS}
        if rng.random() < 0.1:
            way, event, stated = "http-json", {STATION: station, TIME: event[TIME], "__deleted": True}, None
        request = await fleet.send(way, [event], attempts=rng.randint(1, 2))
        if options or way in KEYED_WAYS:
            requests.append(request)
        if requests and rng.random() < 0.5:
            await fleet.retry(rng.choice(requests))
        updates[station].append((second if options else 0, stated))

    expected = {}
    for station, own_updates in updates.items():
        for _, stated in sorted(own_updates, key=lambda update: update[0]):
            row = expected.pop(station, dict.fromkeys(MEASURES))
            expected |= {} if stated is None else {station: row | stated}
    rows, letters = fleet.finish()
    assert {row[STATION]: {name: row[name] for name in MEASURES} for row in rows} == expected
    assert letters == []


async def test_default_does_not_replace_a_stored_value(tmp_path):
    fleet = Fleet(
        0, f"{STATION} VARCHAR PRIMARY KEY, {TIME} TIMESTAMPTZ, a BIGINT DEFAULT 0, b BIGINT DEFAULT 0", "", tmp_path
    )
    for station, names in (("one", "a"), ("one", "b"), ("two", "b")):
        await fleet.send("mqtt-preset", [fleet.event(0, names, station)])
    rows, _ = fleet.finish()
    assert {row[STATION]: (row["a"], row["b"]) for row in rows} == {"one": (1, 2), "two": (0, 3)}


async def test_part_cannot_make_a_row_fail_its_check(tmp_path):
    gateway = Destination(f"{COLUMNS}, PRIMARY KEY ({STATION}), CHECK (a < b)", "", tmp_path)
    lines = "m,station=s a=1i,b=2i 1799999990\nm,station=s c=3i 1799999991\nm,station=s a=4i 1799999992"
    records = await gateway.post(f"/api/v2/write?bucket={TABLE}&precision=s", [lines], "text/plain")
    assert len(records) == 2
    assert "line 3: b: missing, but CHECK (a < b) needs it together with a" in gateway.responses[0].json()["message"]
