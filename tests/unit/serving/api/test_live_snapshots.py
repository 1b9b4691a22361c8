"""A client that applies a snapshot and then the changes has the view's rows, and never gets an older version of one."""

import asyncio
import json
import random
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing

import pytest

from fluvial.base.formats.row_versions import last_version, version_of
from fluvial.errors import TransportError
from fluvial.serving.api import live_snapshots, row_versions
from fluvial.serving.api.live import LiveEvent, LiveHub
from fluvial.serving.api.live_rows import LiveBatch, LiveReader, LiveRow
from fluvial.serving.api.live_snapshots import SnapshotStream, ViewGeneration
from fluvial.serving.api.problems import ApiError
from fluvial.serving.api.row_versions import RowVersions

PARTITIONS = (0, 1)


class FakeView:
    """A worker, a result topic, a sink and a table. The row ``a3`` has the key ``a``, and is in partition 3 % 2."""

    def __init__(self) -> None:
        self.log: dict[int, list[LiveRow]] = {partition: [] for partition in PARTITIONS}
        self.first_offsets = dict.fromkeys(PARTITIONS, 0)
        self.committed = dict.fromkeys(PARTITIONS, 0)
        self.table: dict[str, LiveRow] = {}
        self.generation = ViewGeneration(0)
        self.during_scan: Callable[[], None] = lambda: None
        self._changes = 0

    def change(self, name: str, kind: str = "row", version: int | None = None) -> LiveRow:
        self._changes += 1
        version = self._changes if version is None else version
        return self.publish(LiveRow(name[0], 0, json.dumps([name, version]), kind, name, version))

    def publish(self, row: LiveRow) -> LiveRow:
        records = self.log[int(row.identity[1:]) % 2]
        records.append(LiveRow(row.key, len(records) + 1, row.json, row.kind, row.identity, row.version))
        return records[-1]

    def sink(self, partition: int, written: int, committed: int) -> None:
        """Write some uncommitted records, and commit the first of them."""
        records = self.log[partition][self.committed[partition] :][:written]
        apply_newest(self.table, records)
        self.committed[partition] += min(committed, len(records))

    def list_current(self, keys: str = "abc") -> dict[str, int]:
        rows: dict[str, LiveRow] = {}
        apply_newest(rows, [row for records in self.log.values() for row in records])
        return {name: row.version for name, row in rows.items() if row.kind == "row" and row.key in keys}

    def read_sink_positions(self) -> Mapping[int, int]:
        return dict(self.committed)

    def read_generation(self, max_age_seconds: float) -> ViewGeneration:
        return self.generation

    def read_rows(self) -> Iterator[Sequence[LiveRow]]:
        for name in sorted(self.table):
            self.during_scan()
            if self.table[name].kind == "row":
                yield [self.table[name]]

    def identify(self, table: str) -> object:
        return id(self)

    @asynccontextmanager
    async def reading(self, table: str) -> AsyncIterator[LiveReader]:
        yield self

    async def bounds(self) -> Mapping[int, tuple[int, int]]:
        return {partition: (self.first_offsets[partition], len(self.log[partition])) for partition in PARTITIONS}

    async def batches(self, start: Mapping[int, int]) -> AsyncIterator[LiveBatch]:
        offsets = dict(start)
        while True:
            await asyncio.sleep(0)
            for partition, offset in offsets.items():
                if records := self.log[partition][offset : offset + 4]:
                    offsets[partition] += len(records)
                    yield LiveBatch(partition, tuple(records), offsets[partition])


def apply_newest(rows: dict[str, LiveRow], changes: Sequence[LiveRow]) -> None:
    for row in changes:
        versions = (rows.get(row.identity, row), row)
        rows[row.identity] = max(versions, key=lambda one: (one.version, one.kind == "delete"))


class Client:
    """Applies all events as they come, and fails if a row goes back, even after a reconnect."""

    def __init__(self) -> None:
        self.rows: dict[str, int] = {}
        self._newest: dict[str, int] = {}

    def apply(self, event: LiveEvent) -> None:
        if event.kind == "snapshot":
            self.rows = {}
        elif event.kind in ("row", "delete"):
            name, version = json.loads(event.data)
            assert version >= self._newest.get(name, 0), f"{name} goes back"
            self._newest[name] = version
            self.rows.pop(name, None)
            if event.kind == "row":
                self.rows[name] = version

    async def read_until(self, events: AsyncIterator[LiveEvent], is_last: Callable[[LiveEvent], bool]) -> LiveEvent:
        async with asyncio.timeout(60):
            while True:
                event = await anext(events)
                self.apply(event)
                if is_last(event):
                    return event

    async def read_kind(self, events: AsyncIterator[LiveEvent], kind: str) -> dict[str, object]:
        event = await self.read_until(events, lambda event: event.kind in (kind, "dropped"))
        assert event.kind == kind, event.data
        return json.loads(event.data)

    async def catch_up(self, events: AsyncIterator[LiveEvent], view: FakeView) -> None:
        """Change one more row in each partition, and read up to these."""
        last_rows = {name: view.change(name).version for name in ("a98", "a99")}
        await self.read_until(events, lambda _: last_rows.items() <= self.rows.items())


def create_hub(view: FakeView, heartbeat_seconds: float = 60) -> LiveHub:
    return LiveHub(view, max_subscribers=2, queue_rows=8, heartbeat_seconds=heartbeat_seconds)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(25))
async def test_snapshot_and_changes_add_up_to_the_view_under_traffic(seed: int) -> None:
    chance = random.Random(seed)
    view = FakeView()

    def run_services() -> None:
        for _ in range(chance.randrange(6)):
            view.change(f"{chance.choice('abc')}{chance.randrange(4)}", chance.choice(("row", "row", "delete")))
        partition = chance.choice(PARTITIONS)
        if chance.random() < 0.15:  # a restarted worker
            for row in view.log[partition][-chance.randrange(1, 30) :]:
                view.publish(row)
        view.sink(partition, chance.randrange(40), chance.randrange(12))

    keys, prefix, selected = chance.choice([((), "", "abc"), (("a", "c"), "", "ac"), ((), "a", "a")])
    view.during_scan = run_services
    hub = create_hub(view)
    client = Client()
    for _ in range(3):
        for _ in range(15):
            run_services()
        async with SnapshotStream(hub, "view", view, keys, prefix).subscribe() as events:
            ready = await client.read_kind(events, "ready")
            assert client.rows == view.list_current(selected)
            assert ready == {"table": "view", "rows": len(client.rows)}
            for _ in range(3):
                for _ in range(chance.randrange(12)):  # often more than the client's queue holds
                    run_services()
                    await asyncio.sleep(0)
                await client.catch_up(events, view)
                assert client.rows == view.list_current(selected)
    assert hub.subscribers == 0


async def test_stream_stays_with_the_former_version_until_the_switch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_snapshots, "GENERATION_SECONDS", 0)
    view = FakeView()
    view.change("a0")
    hub = create_hub(view, heartbeat_seconds=0.01)
    earlier, later = Client(), Client()
    async with SnapshotStream(hub, "view", view, ()).subscribe() as earlier_events:
        await earlier.read_kind(earlier_events, "ready")
        view.generation = ViewGeneration(1, is_held=True)
        view.change("b0", version=version_of(1, 1))
        async with SnapshotStream(hub, "view", view, ()).subscribe() as later_events:
            await later.read_kind(later_events, "ready")
            await later.catch_up(later_events, view)
            await earlier.read_until(earlier_events, lambda _: earlier.rows == later.rows)
            assert set(later.rows) == {"a0", "a98", "a99"}
            view.generation = ViewGeneration(1)
            for client, events in ((earlier, earlier_events), (later, later_events)):
                assert "the view has changed" in (await client.read_kind(events, "dropped"))["reason"]
    for name in later.rows:
        view.change(name, "delete", last_version(0))
    async with SnapshotStream(hub, "view", view, ()).subscribe() as events:
        await later.read_kind(events, "ready")
        await asyncio.sleep(0)
        view.change("b1", version=version_of(1, 2))
        await later.read_kind(events, "row")
    assert set(later.rows) == {"b0", "b1"}


@pytest.mark.parametrize("cause", ["rebuild", "declaration", "retention", "shutdown"])
async def test_stream_that_cannot_go_on_asks_for_a_new_snapshot(cause: str) -> None:
    view = FakeView()
    view.change("a0")
    hub = create_hub(view)
    async with SnapshotStream(hub, "view", view, ()).subscribe() as events:
        await Client().read_kind(events, "ready")
        if cause == "rebuild":
            view.change("a0", "delete", last_version(0))
        elif cause == "declaration":
            await anext(events)
            await hub.replace_source(FakeView())
        elif cause == "retention":
            view.first_offsets[0] = view.change("a0", "delete").next_offset
        else:
            await anext(events)
            await hub.close()
        [last] = [event async for event in events if event.kind != "ping"]
    assert last.kind == "dropped"
    assert "reconnect for a new snapshot" in last.data


async def test_failing_server_is_not_named_and_no_snapshot_begins() -> None:
    def fail() -> None:
        raise TransportError("no answer from 10.1.2.3")

    view = FakeView()
    view.change("a0")
    view.sink(0, 1, 1)
    view.during_scan = fail
    async with SnapshotStream(create_hub(view), "view", view, ()).subscribe() as events:
        [event] = [event async for event in events]
    assert (event.kind, "10.1.2.3" in event.data) == ("dropped", False)


async def test_too_large_snapshot_and_too_many_clients_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_versions, "MAX_SNAPSHOT_BYTES", 1)
    view = FakeView()
    view.change("a0")
    hub = create_hub(view)
    async with SnapshotStream(hub, "view", view, ()).subscribe() as events, hub.subscribe("view", (), None):
        assert "fewer keys" in (await Client().read_kind(events, "refused"))["reason"]
        with pytest.raises(ApiError, match="2 clients"):
            async with SnapshotStream(hub, "view", view, ()).subscribe():
                pass


def test_versions_are_forgotten_after_many_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_versions, "REMEMBERED_CHANGES", 3)
    rows = [LiveRow("a", 0, "{}", "row", f"a{number}", 1) for number in range(4)]
    with closing(RowVersions()) as versions:
        assert [versions.admit(row) for row in (*rows, *reversed(rows))] == [True] * 4 + [False] * 3 + [True]
