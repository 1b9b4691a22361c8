"""Checks before an import: events that the worker would reject are rejected."""

import json
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner, Result

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.cli import build_app
from fluvial.operations.imports import importing
from fluvial.operations.imports.importing import ImportCheck
from fluvial.producers.convert.privacy import PseudonymKey, privacy_rules
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.importing import FileSummary, Importer
from fluvial.producers.files.rejections import RejectedFile
from fluvial.producers.kafka_clock import TIME_PROBE, broker_clock
from support.built_in_topics import built_in_catalog
from support.importing import POST, READING, open_source, plan

NOW = datetime(2026, 12, 16, tzinfo=UTC)
NOW_MS = round(NOW.timestamp() * 1000)


class Delivery:
    def __init__(self, broker_ms: int | None) -> None:
        self.broker_ms = broker_ms

    def __await__(self):  # type: ignore[no-untyped-def]
        yield from ()


class Publisher:
    """Records what is published."""

    def __init__(self, broker_ms: int | None = None) -> None:
        self.broker_ms = broker_ms
        self.events: list[tuple[bytes | None, bytes | None]] = []
        self.records: list[ProducerRecord] = []

    async def publish(self, topic: str, keys: Spans, values: Spans) -> None:
        self.events += [(keys.bytes_at(i), values.bytes_at(i)) for i in range(len(keys))]

    async def publish_records(self, topic: str, records: Sequence[ProducerRecord]) -> Delivery:
        self.records += records
        return Delivery(self.broker_ms)

    async def flush(self) -> None:
        pass


def check() -> ImportCheck:
    return ImportCheck(built_in_catalog().plans()["iot.readings"], max_ahead_ms=300_000, clock_ms=lambda: NOW_MS)


async def imported(path: Path, preparation: EventEncoder, publisher: Publisher) -> FileSummary:
    importer = Importer(publisher, "t", preparation)  # type: ignore[arg-type]
    rejected = RejectedFile(path.with_suffix(".rejected.ndjson"))
    return await importer.import_file(open_source(path), rejected, lambda _: None)


async def test_event_in_the_future_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "monday.csv"
    times = [NOW - timedelta(days=2), NOW + timedelta(days=2000), NOW + timedelta(minutes=5)]
    path.write_text("sensor_id,metric,event_time,value\n" + "".join(f"pump,bar,{t.isoformat()},4\n" for t in times))
    preparation = EventEncoder(
        plan(ImportRequest(), READING, [open_source(path)]),
        Encoder(load_schema(READING), 1),
        check=check(),
    )
    publisher = Publisher()
    summary = await imported(path, preparation, publisher)
    assert (summary.lines, summary.events, summary.rejected) == (3, 2, 1)
    assert dict(summary.reasons) == {"event_time: more than 300 s ahead of Kafka's clock: 2032-06-07T00:00:00.000Z": 1}
    assert json.loads((tmp_path / "monday.rejected.ndjson").read_text())["line"] == 3
    assert len(publisher.events) == 2


async def test_line_with_an_event_that_the_worker_rejects_is_rejected_as_a_whole(tmp_path: Path) -> None:
    path = tmp_path / "f.csv"
    path.write_text("sensor_id,event_time,a,b\np,2033-01-01T00:00:00Z,1,2\np,2026-01-01T00:00:00Z,1,2\n")
    preparation = EventEncoder(
        plan(ImportRequest(melt=("a", "b")), READING, [open_source(path)]),
        Encoder(load_schema(READING), 1),
        check=check(),
    )
    summary = await imported(path, preparation, Publisher())
    assert (summary.lines, summary.events, summary.rejected) == (2, 2, 1)


async def test_broker_time_is_requested_with_a_record_without_effect() -> None:
    publisher = Publisher(broker_ms=5_000)
    clock = await broker_clock(publisher, "t")  # type: ignore[arg-type]
    assert publisher.records == [TIME_PROBE]
    assert ProducerRecord(b"", None, (("fluvial-tick", b"-62135596800000"),)) == TIME_PROBE
    assert 5_000 <= clock() < 65_000
    own = await broker_clock(Publisher(broker_ms=None), "t")  # type: ignore[arg-type]
    assert abs(own() - datetime.now(UTC).timestamp() * 1000) < 60_000


async def test_authors_are_pseudonyms_in_keys_and_values(tmp_path: Path) -> None:
    path, key, first = tmp_path / "posts.ndjson", PseudonymKey("b", b"k" * 32), PseudonymKey("a", b"j" * 32)
    post = {"author_id": "did:plc:ada", "network": "n", "event_time": NOW_MS, "text": "hello", "hashtags": []}
    ids = ["did:plc:ada/1", "did:plc:ada/*", "at://did:plc:ada/app.bsky.feed.post/1", "17", None]
    posts = [{**post, "post_id": i or "18", "reply_to": i} for i in ids]
    path.write_text("\n".join(map(json.dumps, posts)))
    schema = load_schema(POST)
    preparation = EventEncoder(
        checked := plan(ImportRequest(), POST, [open_source(path)]),
        Encoder(schema, 1),
        privacy=privacy_rules("social.posts", checked.fields, key, "social.posts:author_id", "", id_key=first),
    )
    publisher = Publisher()
    await imported(path, preparation, publisher)
    ada = key.pseudonym(b"did:plc:ada")
    assert {k for k, _ in publisher.events} == {ada}
    values = [v or b"" for _, v in publisher.events]
    assert not any(b"did:" in v for v in values)
    assert all(ada in v and b"hello" in v for v in values)
    # The same ids as in feeds, independent of the current key.
    assert first.pseudonym(b"did:plc:ada/1") in values[0]
    assert first.pseudonym(b"did:plc:ada") + b"/*" in values[1]
    assert b"17" in values[3]


@pytest.fixture
def without_kafka(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importing, "accepts_connections", lambda _: False)
    monkeypatch.setattr("fluvial.stream_apps.plan.applied_loading.load_applied_catalog", lambda _: built_in_catalog())
    monkeypatch.chdir(tmp_path)


def dry_run(topic: str, files: Sequence[str]) -> Result:
    return CliRunner().invoke(build_app(), ["import", topic, *files, "--dry-run"])


def test_dry_run_without_a_valid_line_fails_like_the_import(without_kafka: None) -> None:
    Path("bad.csv").write_text("sensor_id,metric,event_time,value\ns,t,2026-01-01T00:00:00Z,warm\n")
    assert dry_run("iot.readings", ["bad.csv"]).exit_code == 1


def test_dry_run_creates_no_keys_and_lists_pseudonym_fields(without_kafka: None) -> None:
    post = {"post_id": "1", "author_id": "ada", "network": "n", "event_time": 1, "text": "x", "hashtags": ["a"]}
    times = [1_700_000_000_000, 1_600_000_000_000]
    Path("posts.ndjson").write_text("\n".join(json.dumps({**post, "event_time": t}) for t in times))
    result = dry_run("social.posts", ["posts.ndjson"])
    assert result.exit_code == 0, result.output
    assert "Replaced by pseudonyms, with the keys in fluvial-pseudonyms.keys: author_id\n" in result.output
    assert not list(Path().glob("*.keys"))


def test_imported_deletions_get_the_pseudonyms_of_posts(without_kafka: None) -> None:
    Path("deleted.csv").write_text("post_id,author_id,network,event_time\n1,ada,n,2026-01-01T00:00:00Z\n")
    assert (
        "with the keys in fluvial-pseudonyms.keys: author_id\n" in dry_run("social.deletions", ["deleted.csv"]).output
    )
