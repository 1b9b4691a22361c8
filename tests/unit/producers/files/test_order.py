"""An import publishes events by event time, regardless of the order of lines and files."""

import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.formats.columnar.columns import longs, spans_from_strings
from fluvial.base.formats.columnar.records import Spans
from fluvial.producers.files import csv_file, event_order
from fluvial.producers.files.checks import check_ordered_files
from fluvial.producers.files.event_order import EventSorter
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.importing import Importer
from fluvial.producers.files.rejections import RejectedFile
from support.importing import READING, open_source, plan


def small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_order, "RUN_BYTES", 2_000)
    monkeypatch.setattr(event_order, "BLOCK_ROWS", 7)
    monkeypatch.setattr(event_order, "OUTPUT_ROWS", 20)


@pytest.mark.parametrize("arrangement", ["sorted", "reversed", "shuffled", "equal"])
def test_events_are_sorted_across_runs_with_their_keys(
    monkeypatch: pytest.MonkeyPatch, arrangement: str, tmp_path: Path
) -> None:
    small_runs(monkeypatch)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    numbers = list(range(400))
    if arrangement == "reversed":
        numbers.reverse()
    elif arrangement == "shuffled":
        random.Random(5).shuffle(numbers)

    def time_of(number: int) -> int:
        return 0 if arrangement == "equal" else number // 3

    seen = []
    with EventSorter("at") as order:
        for first in range(0, 400, 13):
            part = numbers[first : first + 13]
            keys = spans_from_strings([None if n % 11 == 0 else f"ü{n}" for n in part])
            order.add(keys, spans_from_strings([b"\xff%d" % n for n in part]), {"at": longs(list(map(time_of, part)))})
        assert list(tmp_path.iterdir())
        for keys, values in order.batches():
            seen += zip(keys.tolist(), (int(value[1:]) for value in values.tolist()), strict=True)
    assert not list(tmp_path.iterdir())
    assert [time_of(n) for _, n in seen] == sorted(map(time_of, numbers))
    assert sorted(n for _, n in seen) == sorted(numbers)
    assert all(key == (f"ü{n}".encode() if n % 11 else None) for key, n in seen)


class Publisher:
    """Keeps the values of published events."""

    def __init__(self) -> None:
        self.values: list[bytes | None] = []

    async def publish(self, topic: str, keys: Spans, values: Spans) -> None:
        assert len(keys) == len(values)
        self.values += [values.bytes_at(i) for i in range(len(values))]

    async def flush(self) -> None:
        pass


async def test_order_of_lines_and_files_does_not_change_what_is_published(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    small_runs(monkeypatch)
    lines = [f"s{i % 3},t,{1_700_000_000 + i},{i}" for i in range(300)]

    async def published(parts: Sequence[Sequence[str]]) -> list[bytes | None]:
        publisher, files = Publisher(), []
        for i, part in enumerate(parts):
            files.append(tmp_path / f"{i}.csv")
            files[-1].write_text("\n".join(["sensor_id,metric,event_time,value", *part]))
        sources = [open_source(f) for f in files]
        encoder = EventEncoder(plan(ImportRequest(), READING, sources), Encoder(load_schema(READING), 1))
        with EventSorter("event_time") as order:
            importer = Importer(publisher, "iot.readings", encoder, order=order)  # type: ignore[arg-type]
            for source in sources:
                await importer.import_file(source, RejectedFile(tmp_path / "rejected"), lambda _: None)
            assert not publisher.values
            await importer.publish_sorted()
        return publisher.values

    expected = await published([lines])
    assert len(expected) == 300
    assert await published([lines[::-1]]) == expected
    assert await published([lines[200:], lines[:200]]) == expected


def test_disorder_is_noticed_wherever_it_begins(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", 1_000)
    lines = [f"s{i % 3},t,{1_700_000_000 + i},{i}" for i in range(300)]
    last = [*lines[:-2], lines[-1], lines[-2]]

    def ordered(*parts: Sequence[str]) -> bool:
        for i, part in enumerate(parts):
            (tmp_path / f"{i}.csv").write_text("\n".join(["sensor_id,metric,event_time,value", *part]))
        sources = [open_source(tmp_path / f"{i}.csv") for i in range(len(parts))]
        return check_ordered_files(sources, plan(ImportRequest(), READING, sources), "event_time") is not None

    assert ordered(lines)
    assert ordered(lines[:200], lines[200:])
    assert not ordered(last)
    assert not ordered(lines[200:], lines[:200])
