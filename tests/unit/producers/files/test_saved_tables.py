"""Generated tables are saved in many layouts. What the import suggests gives the original readings."""

import csv
import gzip
import io
import json
import lzma
import random
import zipfile
from collections.abc import Callable, Sequence
from compression import zstd
from contextlib import chdir
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.import_command import ImportCommand, Reading

Row = dict[str, Any]
TIME_FORMATS: tuple[Callable[[datetime], Any], ...] = (
    datetime.isoformat,
    lambda at: int(at.timestamp()),
    lambda at: int(at.timestamp()) * 1_000,
    lambda at: at.astimezone(timezone(timedelta(hours=9))).isoformat() + "[Asia/Tokyo]",
    lambda at: f"{at.year}年{at.month}月{at.day}日 {at.hour}:{at.minute:02}",
    *(
        lambda at, pattern=pattern: at.strftime(pattern)
        for pattern in (
            "%Y/%m/%d %H:%M",
            "%Y%m%d%H%M",
            "%d.%m.%Y %H:%M",
            "%d/%m/%Y %H:%M",
            "%m/%d/%Y %I:%M %p",
            "%d %b %Y %H:%M",
        )
    ),
)


@dataclass(frozen=True)
class Table:
    """Values by sensor, time and metric. The id of a sensor has one part for each of the ``id_columns``."""

    id_columns: tuple[str, ...]
    values: dict[tuple[tuple[str, ...], datetime], dict[str, float]]

    def readings(self) -> list[Reading]:
        return sorted(
            ("-".join(sensor) or "data", metric, at.isoformat()[:16], value)
            for (sensor, at), by_metric in self.values.items()
            for metric, value in by_metric.items()
        )


def generate_table(draw: random.Random) -> Table:
    id_columns, sensors = draw.choice(
        [
            ((), [()]),
            ((draw.choice(["device", "Station", "sensorId", "who"]),), [("north",), ("south",), ("east",)]),
            ((draw.choice(["node", "meter_id", "Sensor No."]),), [("7",), ("12",)]),
            (("building", "room"), [("A", "007"), ("A", "012"), ("B", "007")]),
        ]
    )
    metrics = draw.sample(["temp", "Humidity", "co2", "pm2.5", "flow rate"], draw.randint(1, 3))
    scales = {metric: (draw.choice([9, 900, 90_000]), draw.choice([0, 1, 3])) for metric in metrics}
    start = datetime(2024, draw.randint(1, 12), draw.randint(1, 28), tzinfo=UTC)
    times = [start + timedelta(hours=6 * step) for step in range(4 * draw.randint(1, 3))]
    stagger = timedelta(minutes=draw.choice([0, 0, 0, 1]))
    lines = [(sensor, at + stagger * i) for i, sensor in enumerate(sensors) for at in times]
    if draw.random() < 0.5:
        lines.sort(key=lambda line: line[1])
    values = {
        line: {m: round(draw.uniform(-top / 10, top), digits) for m, (top, digits) in scales.items()} for line in lines
    }
    return Table(id_columns, values)


def lay_out(table: Table, draw: random.Random) -> list[Row]:
    """Return flat rows: one per line or per reading, with the time in one or several columns, and with other columns."""
    name, write = draw.choice(["time", "Timestamp", "measured_at", "Zeit"]), draw.choice(TIME_FORMATS)
    time_cells: Callable[[datetime], Row] = draw.choice(
        [
            *[lambda at: {name: write(at)}] * 4,
            lambda at: {"Date": at.strftime("%Y-%m-%d"), "Time": at.strftime("%H:%M:%S")},
            lambda at: {"year": at.year, "month": at.month, "day": at.day, "hour": at.hour, "minute": at.minute},
        ]
    )
    long, numbered, flagged = (draw.random() < 0.3 for _ in range(3))
    rows: list[Row] = []
    for (sensor, at), by_metric in table.values.items():
        shared = {**dict(zip(table.id_columns, sensor, strict=True)), **time_cells(at)}
        for measures in [{"parameter": m, "value": v} for m, v in by_metric.items()] if long else [by_metric]:
            number = {"id": len(rows) + 1} if numbered else {}
            rows.append(
                {**number, **shared, **measures, **({"status": draw.choice(["ok", "check"])} if flagged else {})}
            )
    return rows


def one_day_per_row(table: Table, draw: random.Random) -> list[Row]:
    if any(at.minute for _, at in table.values):
        return lay_out(table, draw)
    rows: dict[tuple[Any, ...], Row] = {}
    for (sensor, at), by_metric in table.values.items():
        for metric, value in by_metric.items():
            labels = {
                **dict(zip(table.id_columns, sensor, strict=True)),
                "metric": metric,
                "date": at.date().isoformat(),
            }
            rows.setdefault((sensor, metric, at.date()), labels)[at.strftime("%H:%M")] = value
    return list(rows.values())


def csv_bytes(rows: Sequence[Row], draw: random.Random) -> bytes:
    point, thousands = draw.choice([(".", ""), (".", ""), (",", ""), (".", ","), (",", ".")])

    def cell(value: Any) -> str:
        if not isinstance(value, float):
            return str(value)
        return f"{value:,}".removesuffix(".0").translate({ord(","): thousands, ord("."): point})

    width = len(rows[0])
    metadata = [["Owner", "Lat", "Long", *"ABCDEFGHIJ"][:width], ["Test house", "48.5", "9.5", *"abcdefghij"][:width]]
    titles = draw.choice([[], [], [["Export of the logger"], []], metadata])
    ending = draw.choice([[], [], [""]])
    text = io.StringIO()
    writer = csv.writer(text, delimiter=draw.choice(",;\t|"), quoting=draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
    writer.writerows([*titles, list(rows[0]), *([*map(cell, row.values()), *ending] for row in rows)])
    return text.getvalue().encode(draw.choice(["utf-8", "utf-8-sig", "utf-16"]))


def json_bytes(rows: Sequence[Row], id_columns: Sequence[str], draw: random.Random) -> bytes:
    def typed(value: Any) -> Any:
        return {"$numberDouble": str(value)} if isinstance(value, float) else value

    def sensor_of(row: Row) -> list[Any]:
        return [row[name] for name in id_columns]

    def per_sensor(nest: Callable[[list[Row]], Any]) -> list[Row]:
        return [
            {
                **dict(zip(id_columns, sensor, strict=True)),
                "data": nest([{name: value for name, value in row.items() if name not in id_columns} for row in group]),
            }
            for sensor, group in groupby(sorted(rows, key=sensor_of), key=sensor_of)
        ]

    records = draw.choice(
        [
            rows,
            [{name: typed(value) for name, value in row.items()} for row in rows],
            per_sensor(list),
            per_sensor(lambda group: {name: [row[name] for row in group] for name in group[0]}),
        ]
    )
    array = json.dumps(records, indent=2)
    return draw.choice(["\n".join(map(json.dumps, records)), array, f'{{"items": {array}}}']).encode()


def avro_bytes(rows: Sequence[Row]) -> bytes:
    types = {str: "string", int: "long", float: "double"}
    fields = [{"name": name, "type": types[type(value)]} for name, value in rows[0].items()]
    stream = io.BytesIO()
    fastavro.writer(stream, {"type": "record", "name": "Row", "fields": fields}, rows)
    return stream.getvalue()


def zipped(content: bytes) -> bytes:
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("data", content)
    return stream.getvalue()


def save(table: Table, draw: random.Random) -> None:
    """Write the file or folder ``data``."""
    kind = draw.choice(["csv", "csv", "csv", "days", "json", "json", "avro", "parquet"])
    rows = one_day_per_row(table, draw) if kind == "days" else lay_out(table, draw)
    if kind == "parquet":
        pq.write_to_dataset(pa.Table.from_pylist(rows), "data", table.id_columns, basename_template="data{i}")
        if not table.id_columns:
            Path("data/data0").rename("data/data")
        return
    if kind == "json":
        content = json_bytes(rows, table.id_columns, draw)
    else:
        content = avro_bytes(rows) if kind == "avro" else csv_bytes(rows, draw)
    Path("data").write_bytes(draw.choice([bytes, bytes, gzip.compress, lzma.compress, zstd.compress, zipped])(content))


def suggested_readings(seed: int) -> tuple[list[Reading], list[list[Reading]]]:
    """Return the readings of a generated table, and those of the suggested command, unless the hint asks for --decimal."""
    draw, command = random.Random(seed), ImportCommand()
    table = generate_table(draw)
    with TemporaryDirectory() as folder, chdir(folder):
        save(table, draw)
        # No file shows whether 1.234 has a decimal point, if all of its numbers look like that.
        suggestions = [] if "or with --decimal ." in command.error("data").hint else command.suggestions("data")
        return table.readings(), [command.readings(*suggestion) for suggestion in suggestions]


@pytest.mark.extended
@given(st.integers(0, 1 << 32))
def test_suggestion_gives_the_original_readings_or_there_is_none(seed: int) -> None:
    original, suggested = suggested_readings(seed)
    assert not suggested or original in suggested


@pytest.mark.extended
def test_most_tables_get_exactly_one_suggestion() -> None:
    """Otherwise an import that suggests nothing, or everything, would have the property above."""
    results = [suggested_readings(seed) for seed in range(10)]
    assert sum(suggested == [original] for original, suggested in results) >= 6
