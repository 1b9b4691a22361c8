"""`fluvial import` with a real Kafka: every event is published once with its key."""

import csv
import gzip
import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.partitioner import partition_for
from fluvial.operations.imports.importing import ImportSummary, import_files, import_plan
from fluvial.producers.convert.privacy import pseudonym_keys
from fluvial.producers.event_topics import event_topic
from fluvial.producers.files.conflicts import MergedSeriesError
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.settings import GatewaySettings, KafkaSettings, RegistrySettings, Settings
from support.built_in_topics import built_in_catalog
from support.importing import DATA, EDITS, MICROCLIMATE, POST, READING, UPLINKS, open_source
from support.logged_sensors import LoggedEvent, read_events
from support.real_data import MICROCLIMATE_MEASURES, lorawan_frames, microclimate, wikipedia_edits
from support.transport import fresh_topic

pytestmark = pytest.mark.integration

REAL_EDITS = replace(EDITS, hashes={"post_id": ("time", "channel", "user", "page", "delta")})
PARTITIONS = 4


@pytest.fixture
def settings(kafka: KafkaSettings, registry: RegistrySettings, cluster_settings: Settings) -> Settings:
    """Return settings without pseudonyms."""
    gateway = GatewaySettings(pseudonyms="", pseudonym_keys=cluster_settings.gateway.pseudonym_keys)
    return Settings(kafka=kafka, registry=registry, gateway=gateway)


@pytest.fixture
def target_topic(kafka: KafkaSettings) -> Iterator[str]:
    with fresh_topic(kafka, PARTITIONS) as topic:
        yield topic


async def import_and_read(
    settings: Settings, topic: str, event: str, request: ImportRequest, paths: list[Path], rejected: Path
) -> tuple[ImportSummary, list[LoggedEvent]]:
    """Import files. Return the summary, and the events in the topic."""
    catalog = built_in_catalog()
    target = event_topic(catalog, topic, event)
    sources = [open_source(p) for p in paths]
    plan = import_plan(target, request, sources)
    summary = await import_files(settings, catalog, target, plan, sources, rejected_directory=rejected)
    return summary, read_events(settings, topic, [0] * PARTITIONS)


@pytest.mark.parametrize("times", [(0, 0, 1, 1), (1, 0, 1, 0)], ids=["ordered", "sorted by the import"])
async def test_nothing_is_published_if_two_sensors_would_merge(
    settings: Settings, target_topic: str, tmp_path: Path, times: tuple[int, ...]
) -> None:
    path = tmp_path / "f.csv"
    rows = [f"s,probe{i},t,2024-06-01T08:0{minute}:00Z,{i}\n" for i, minute in enumerate(times)]
    path.write_text("sensor_id,probe,metric,event_time,value\n" + "".join(rows))
    with pytest.raises(MergedSeriesError, match="the column probe tells them apart"):
        await import_and_read(settings, target_topic, READING, ImportRequest(), [path], tmp_path)
    assert read_events(settings, target_topic, [0] * PARTITIONS) == []


def events_of(found: list[LoggedEvent], key: str) -> list[dict[str, Any]]:
    """Return all events. Assert that ``key`` is the field in their record keys, and that Java's partitioner agrees."""
    assert all(event.key == event.fields[key].encode() for event in found)
    keys = spans_from_strings([event.key for event in found])
    assert partition_for(keys, PARTITIONS).tolist() == [event.partition for event in found]
    return [event.fields for event in found]


@pytest.mark.parametrize(
    ("file_of", "request_"),
    [
        (lambda: DATA / "microclimate.csv", MICROCLIMATE),
        (microclimate, replace(MICROCLIMATE, melt=MICROCLIMATE_MEASURES)),
    ],
)
@pytest.mark.trial
async def test_wide_csv_of_street_sensors_becomes_readings(
    file_of: Callable[[], Path], request_: ImportRequest, settings: Settings, target_topic: str, tmp_path: Path
) -> None:
    path = file_of()
    summary, found = await import_and_read(settings, target_topic, READING, request_, [path], tmp_path)
    events = events_of(found, "sensor_id")
    rejected = _rejected_lines(tmp_path)
    expected: Counter[tuple[str, str, int, float]] = Counter()
    nulls = 0
    with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as file:
        for number, row in enumerate(csv.DictReader(file), 2):
            if number in rejected:
                continue
            time_ms = int(datetime.fromisoformat(row["date_time"]).timestamp()) * 1000
            for metric in request_.melt:
                if (number, metric) in rejected:
                    continue
                if row[metric]:
                    expected[row["site"], metric, time_ms, float(row[metric])] += 1
                else:
                    nulls += 1
    assert Counter((e["sensor_id"], e["metric"], e["event_time"], e["value"]) for e in events) == expected
    (file_summary,) = summary.files
    assert (file_summary.events, file_summary.nulls, file_summary.rejected + file_summary.dropped) == (
        expected.total(), nulls, len(rejected),
    )  # fmt: skip


@pytest.mark.trial
@pytest.mark.parametrize("file_of", [lambda: DATA / "uplinks.ndjson", lorawan_frames])
async def test_lorawan_frames_become_readings_with_the_frame_counter(
    file_of: Callable[[], Path], settings: Settings, target_topic: str, tmp_path: Path
) -> None:
    paths = [file_of()]
    summary, found = await import_and_read(settings, target_topic, READING, UPLINKS, paths, tmp_path)
    events = events_of(found, "sensor_id")
    expected: Counter[tuple[str, int, int, str, float]] = Counter()
    for path in paths:
        rejected = _rejected_lines(tmp_path, path)
        with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as file:
            for number, line in enumerate(file, 1):
                if line.strip() and number not in rejected:
                    frame = json.loads(line)
                    payload = (frame.get("decoded") or {}).get("payload")
                    for metric, value in _numbers(payload):
                        if (number, metric) in rejected:
                            continue
                        expected[frame["dev_eui"], frame["fcnt"], frame["reported_at"], metric, float(value)] += 1
    actual = Counter((e["sensor_id"], e["sequence"], e["event_time"], e["metric"], e["value"]) for e in events)
    assert actual == expected
    assert summary.events == expected.total()


@pytest.mark.parametrize("file_of", [lambda: DATA / "edits.ndjson", wikipedia_edits])
@pytest.mark.trial
async def test_edits_become_posts_with_one_hashtag(
    file_of: Callable[[], Path], settings: Settings, target_topic: str, tmp_path: Path
) -> None:
    path = file_of()
    request = REAL_EDITS if file_of is wikipedia_edits else EDITS
    gateway_settings = settings.gateway.model_copy(update={"pseudonyms": f"{target_topic}:author_id"})
    settings = settings.model_copy(update={"gateway": gateway_settings})
    summary, found = await import_and_read(settings, target_topic, POST, request, [path], tmp_path)
    events = events_of(found, "author_id")
    expected: Counter[tuple[Any, ...]] = Counter()
    (key,) = pseudonym_keys(settings.gateway.pseudonym_keys)
    with gzip.open(path, "rt") if path.suffix == ".gz" else path.open() as file:
        for line in file:
            e = json.loads(line)
            time_ms = round(datetime.fromisoformat(e["time"]).timestamp() * 1000)
            expected[key.pseudonym(e["user"].encode()).decode(), e["channel"], time_ms, e["comment"], e["page"]] += 1
    actual = Counter(
        (e["author_id"], e["network"], e["event_time"], e["text"], *(e["hashtags"] or [None])) for e in events
    )
    assert actual == expected
    assert summary.events == expected.total()
    assert not _rejected_lines(tmp_path)


def _rejected_lines(directory: Path, path: Path | None = None) -> set[int | tuple[int, str]]:
    """Return the numbers of rejected lines. If only a measure is invalid, return its name, too."""
    found: set[int | tuple[int, str]] = set()
    for file in directory.glob(f"{path.name}.rejected.ndjson" if path else "*.rejected.ndjson"):
        for line in map(json.loads, file.read_text().splitlines()):
            measure = re.match(r"value \(column (.+?)\): ", line["reason"])
            found.add((line["line"], measure[1]) if measure else line["line"])
    return found


def _numbers(value: Any, prefix: str = "") -> Iterator[tuple[str, float]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            if isinstance(inner, dict):
                yield from _numbers(inner, f"{prefix}{key}.")
            elif isinstance(inner, int | float) and not isinstance(inner, bool):
                yield prefix + key, inner
