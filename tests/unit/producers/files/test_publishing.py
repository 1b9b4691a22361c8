"""Imports of whole files with a fake publisher: counts, rejected lines, and the output of the command."""

import io
import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.records import Spans
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.cli import build_app
from fluvial.errors import FluvialError
from fluvial.operations.imports import importing
from fluvial.operations.imports.importing import import_files, import_plan, rejected_path
from fluvial.producers.event_topics import event_topic
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.importing import FileProgress, FileSummary, Importer
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.rejections import RejectedFile
from fluvial.settings import Settings
from support.built_in_topics import built_in_catalog
from support.importing import DATA, EDITS, MICROCLIMATE, POST, READING, open_source, plan


class Publisher:
    """Records what is published, in order."""

    def __init__(self) -> None:
        self.keys: list[bytes | None] = []
        self.records: list[ProducerRecord | str] = []

    async def publish(self, topic: str, keys: Spans, values: Spans) -> None:
        assert len(keys) == len(values)
        self.keys += [keys.bytes_at(i) for i in range(len(keys))]

    async def flush(self) -> None:
        self.records.append("flush")


def importer(publisher: Publisher, request: ImportRequest, path: Path, event: str = READING) -> Importer:
    preparation = EventEncoder(plan(request, event, [open_source(path)]), Encoder(load_schema(event), 1))
    return Importer(publisher, "t", preparation)  # type: ignore[arg-type]


async def imported(
    publisher: Publisher, request: ImportRequest, path: Path, rejected: Path, event: str = READING
) -> FileSummary:
    return await importer(publisher, request, path, event).import_file(
        open_source(path), RejectedFile(rejected), lambda _: None
    )


async def test_every_line_is_published_or_counted_and_rejected_lines_are_kept(tmp_path: Path) -> None:
    publisher, seen = Publisher(), list[FileProgress]()
    path, kept = DATA / "microclimate.csv", tmp_path / "kept.ndjson"
    kept.write_text("of an earlier import\n")
    file_importer = importer(publisher, MICROCLIMATE, path)
    summary = await file_importer.import_file(open_source(path), RejectedFile(kept), seen.append)
    assert (summary.lines, summary.rejected, summary.dropped, summary.empty) == (41, 3, 2, 0)
    assert summary.events + summary.nulls + summary.dropped == 3 * (41 - 3)
    assert len(publisher.keys) == summary.events
    assert set(publisher.keys) == {b"north", b"south", b"east"}
    assert sum(summary.reasons.values()) == 5
    lines = [json.loads(x) for x in kept.read_text().splitlines()]
    assert [x["line"] for x in lines] == [9, 16, 21, 27, 31]
    assert lines[0] == {"line": 9, "reason": "3 fields where the header has 6", "raw": "north,too,few"}
    assert seen[-1].position == path.stat().st_size


async def test_there_is_no_file_of_rejected_lines_if_all_are_valid(tmp_path: Path) -> None:
    kept = tmp_path / "kept.ndjson"
    kept.write_text("of an earlier import\n")
    summary = await imported(Publisher(), EDITS, DATA / "edits.ndjson", kept, POST)
    assert (summary.events, summary.rejected) == (40, 0)
    assert not kept.exists()


async def test_event_larger_than_kafkas_limit_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "f.ndjson"
    base = {"post_id": "1", "author_id": "a", "network": "n", "event_time": 10**9, "hashtags": []}
    path.write_text("\n".join(json.dumps({**base, "text": "x" * n}) for n in (10, 1_000_000, 20)))
    publisher = Publisher()
    summary = await imported(publisher, ImportRequest(), path, tmp_path / "kept.ndjson", POST)
    assert (summary.lines, summary.events, summary.rejected) == (3, 2, 1)
    assert list(summary.reasons) == ["larger than 900000 bytes when encoded"]
    assert len(publisher.keys) == 2


async def test_rejected_times_are_counted_together_and_kept_with_their_own_reasons(tmp_path: Path) -> None:
    path, kept = tmp_path / "f.csv", tmp_path / "kept.ndjson"
    path.write_text("sensor_id,metric,event_time,value\na,t,20240101,1\na,t,20240102,1\na,t,1700000000,1\n")
    summary = await imported(Publisher(), ImportRequest(), path, kept)
    meaning = "event_time: 20240101 could be a date without separators or an epoch number"
    advice = (
        "write times as ISO 8601; for dates use --time-format %Y%m%d, for epoch numbers use --time-unit s, ms, us or ns"
    )
    assert (summary.events, summary.reasons) == (1, {f"{meaning}; {advice}": 2})
    reasons = [json.loads(line)["reason"] for line in kept.read_text().splitlines()]
    assert reasons[0] == f"{meaning}; {advice}"
    assert "20240102 could be a date" in reasons[1]


def test_record_key_is_that_of_the_declared_topic() -> None:
    assert event_topic(built_in_catalog(), "iot.readings").key == "sensor_id"
    assert event_topic(built_in_catalog(), "iot.readings").not_empty == {"sensor_id", "metric"}
    assert event_topic(built_in_catalog(), "social.posts").key == "author_id"
    assert event_topic(built_in_catalog(), "mine", READING).key == "sensor_id"
    assert event_topic(built_in_catalog(), "mine", READING, "site").key == "site"


@pytest.mark.parametrize(
    ("topic", "event", "message"),
    [
        ("nope", None, "use one of .*iot.readings"),
        ("fluvial.sensor_ids", None, "is not a declared table"),
        ("nope", "fluvial.Nope", "no Avro file for fluvial.Nope"),
        ("iot.readings", POST, "holds fluvial.iot.SensorReading"),
    ],
)
def test_unknown_topic_is_rejected(topic: str, event: str | None, message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        event_topic(built_in_catalog(), topic, event)


def test_rejected_lines_are_written_next_to_the_file_or_to_the_given_directory(tmp_path: Path) -> None:
    def file_at(path: Path) -> InputFile:
        return InputFile(path, "", 0, io.BytesIO)

    assert rejected_path(file_at(tmp_path / "a.csv.gz"), None) == tmp_path / "a.csv.gz.rejected.ndjson"
    assert rejected_path(file_at(tmp_path / "a.csv"), Path("x")) == Path("x/a.csv.rejected.ndjson")
    assert rejected_path(file_at(tmp_path / "missing" / "a.csv"), None) == Path("a.csv.rejected.ndjson")


async def test_two_files_do_not_share_a_file_of_rejected_lines(tmp_path: Path) -> None:
    source = open_source(DATA / "microclimate.csv")
    into = event_topic(built_in_catalog(), "iot.readings")
    checked = import_plan(into, MICROCLIMATE, [source])
    with pytest.raises(FluvialError, match="two files would keep their rejected lines"):
        await import_files(Settings(), built_in_catalog(), into, checked, [source, source], rejected_directory=tmp_path)


OPTIONS = ["--map", "sensor_id=site", "--map", "event_time=date_time", "--melt", "ambient_temperature,wind_speed"]


@pytest.fixture
def no_servers(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(importing, "accepts_connections", lambda _: False)
    monkeypatch.chdir(tmp_path)


@pytest.mark.usefixtures("no_servers")
def test_dry_run_shows_events_and_rejected_lines() -> None:
    result = CliRunner().invoke(
        build_app(), ["import", "iot.readings", str(DATA / "microclimate.csv"), *OPTIONS, "--dry-run"]
    )
    assert result.exit_code == 3, result.output
    assert "north      north  ambient_temperature  2024-03-31T00:00:00.000Z  10     null  null" in result.output
    assert (
        "microclimate.csv: 41 lines, 67 events, 7 null measures skipped, 2 invalid measures skipped, 3 lines rejected"
        in result.output
    )
    assert "line 9: 3 fields where the header has 6" in result.output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--map", "sensor_id"], "is not FIELD="),
        (["--constant", "unit=x", "--constant", "unit=y"], "given twice"),
        (["--timezone", "Berlin"], "no time zone"),
        (["--delimiter", ";;"], "one character"),
        (["--header-line", "0"], "greater than or equal to 1"),
    ],
)
def test_invalid_options_are_explained(arguments: list[str], message: str) -> None:
    result = CliRunner().invoke(build_app(), ["import", "iot.readings", str(DATA / "microclimate.csv"), *arguments])
    assert result.exit_code == 2
    assert message in result.output


def test_simulation_needs_an_end_and_a_valid_start() -> None:
    result = CliRunner().invoke(build_app(), ["simulate", "sensors"])
    assert isinstance(result.exception, FluvialError)
    assert "needs an end" in str(result.exception)
    result = CliRunner().invoke(build_app(), ["simulate", "sensors", "--events", "1", "--start", "2024-01-01"])
    assert result.exit_code == 2
    assert "invalid time" in result.output


@pytest.mark.usefixtures("no_servers")
def test_dry_run_shows_every_series_with_its_times() -> None:
    rows = [("b", 3, "K"), ("a", 1, ""), ("b", 2, "K"), ("a", 5, "K")]
    text = "".join(f"{name},t,2024-01-01T00:00:0{second}Z,{second},{unit}\n" for name, second, unit in rows)
    Path("f.csv").write_text("sensor_id,metric,event_time,value,unit\n" + text)
    result = CliRunner().invoke(build_app(), ["import", "iot.readings", "f.csv", "--dry-run"])
    day = "2024-01-01T00:00:0"
    assert (
        "3 series:\n"
        f"  a t    1 event  from {day}1.000Z to {day}1.000Z, values 1 to 1\n"
        f"  a t K  1 event  from {day}5.000Z to {day}5.000Z, values 5 to 5\n"
        f"  b t K  2 events from {day}2.000Z to {day}3.000Z, values 2 to 3\n"
    ) in result.output
