"""Lookups of a small utility, a worker in memory that gets their versions at any time, and the same join in SQL."""

import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from fluvial import Declaration, Lookup, Topic
from fluvial.base.cassandra import connected
from fluvial.base.formats.durations import MINUTE_MS
from fluvial.pipelines.operators.lookup.enrichment import mark_record
from fluvial.pipelines.operators.windows.in_stage import lacks_versions
from fluvial.pipelines.oracle.comparison import TableReader
from fluvial.pipelines.testing.memory import append_versions, lookups_in_memory
from fluvial.settings import Settings
from fluvial.stream_apps.plan.loading import load_catalog
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.testing.memory import _primary_key, _rows
from support import sql
from support.commands import Commands, environment
from support.pipeline_sql import table_sql
from support.repairs import Place, SteppedWorker
from support.settings import configured

Version = Mapping[str, Any]

READING = {
    "type": "record",
    "name": "Reading",
    "namespace": "utility",
    "fields": [
        {"name": "meter", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "number", "type": "long"},
        {"name": "zone", "type": ["null", "int"], "default": None},
        {"name": "used", "type": "double"},
    ],
}
READINGS = Topic("utility.readings", event="utility.Reading", key="meter", identity="number")
METERS = Lookup("meters", key="meter", fields={"building": "string", "tariff": "string", "is_active": "boolean"})
PRICES = Lookup("prices", key="tariff", fields={"price": "double"})
ZONES = Lookup("zones", key="id", fields={"region": "long"})
SPAN_MS = 60 * MINUTE_MS
_ARROW = {"string": pa.string(), "long": pa.int64(), "double": pa.float64(), "boolean": pa.bool_()}


def declare(*pipelines: Any) -> Declaration:
    return Declaration(pipelines, schemas=READING)


def random_readings(rng: random.Random, count: int) -> list[dict[str, Any]]:
    """Return readings of an hour, mostly in order, with stragglers and repetitions."""
    readings = [
        {
            "meter": rng.choice("abcdef"),
            "event_time": time,
            "number": number,
            "zone": rng.choice((1, 2, -3, None)),
            "used": float(rng.randrange(1, 100)),
        }
        for number, time in enumerate(sorted(rng.sample(range(0, SPAN_MS, 1_000), count)))
    ]
    for _ in range(count // 10):
        readings.insert(rng.randrange(count), readings.pop(rng.randrange(count)))
        readings.insert(rng.randrange(count), rng.choice(readings))
    return readings


def random_version(rng: random.Random, lookup: Lookup) -> Version:
    """Return a version; many share their key and ``valid_from`` with another one."""
    choices: dict[str, Sequence[Any]] = {
        "meter": "abcde",
        "id": (1, 2, -3),
        "building": ("north", "south", "east", "", None),
        "tariff": ("day", "night"),
        "is_active": (True, True, False, None),
        "price": (0.25, 0.5, 2.0, None),
        "region": (7, 8, None),
    }
    valid_from = rng.choice((0, rng.randrange(0, SPAN_MS, 10 * MINUTE_MS), rng.randrange(0, SPAN_MS, 1_000)))
    version = {lookup.key: rng.choice(choices[lookup.key]), "valid_from": valid_from}
    if rng.random() < 0.15:
        return version | {"deleted": True}
    return version | {name: rng.choice(choices[name]) for name in lookup.fields}


def versions_table(lookup: Lookup, versions: Sequence[Version]) -> pa.Table:
    """Return the last version of each key and ``valid_from``, for ``ASOF JOIN``."""
    newest = {(version[lookup.key], version["valid_from"]): version for version in versions}
    fields = {lookup.key: _ARROW[lookup.key_type], "valid_from": pa.int64()}
    fields |= {name: _ARROW[kind] for name, kind in lookup.fields.items()}
    return pa.Table.from_pylist(list(newest.values()), pa.schema(fields))


def joined_sql(events: str, lookups: Sequence[Lookup], time: str = "event_time") -> str:
    """Return the statement that adds the fields of lookups, whose `versions_table` have their names."""
    for lookup in lookups:
        fields = ", ".join(f"v.{name}" for name in lookup.fields)
        condition = f"e.{lookup.event_field} = v.{lookup.key} AND e.{time} >= v.valid_from"
        events = f"SELECT e.*, {fields} FROM ({events}) e ASOF LEFT JOIN {lookup.name} v ON {condition}"
    return events


class LookupWorker(SteppedWorker):
    """``versions`` has what was stored, by lookup. It fails if a row has other values after a restart."""

    def __init__(self, declaration: Declaration, versions: Mapping[str, Sequence[Version]] | None = None) -> None:
        super().__init__(declaration)
        self.lookups = self._deployment.catalog.engine.lookups
        self.versions = {name: list((versions or {}).get(name, ())) for name in self.lookups}
        self._lookups = lookups_in_memory(self._deployment, self.versions)
        self._written: dict[tuple[Any, ...], dict[str, Any]] = {}
        self._is_repairing = False
        self._stages = {place: self._new_stage(*place) for place in self._stages}

    def store(self, name: str, versions: Sequence[Version]) -> None:
        """Append versions to a lookup. No partition knows them before its `mark`."""
        self.versions[name] += versions
        append_versions(self._deployment, self._lookups.tables[name], versions)

    def mark(self, places: Sequence[Place] | None = None) -> None:
        """Write the marks that some partitions lack; by default all."""
        for place in self._stages if places is None else places:
            stage = self._stages[place]
            for table in self._lookups.tables.values():
                if lacks_versions(stage, table, table.end):
                    mark = mark_record(stage.plan, stage.partition, table, table.end)
                    self._append(place, mark.key, mark.value, mark.headers)

    def lookup_tables(self) -> dict[str, pa.Table]:
        return {name: versions_table(lookup, self.versions[name]) for name, lookup in self.lookups.items()}

    def _write_correction(self, stage: Any, correction: Any) -> None:
        self._is_repairing = True
        super()._write_correction(stage, correction)
        self._is_repairing = False

    def _write_rows(self, output: StageOutput) -> None:
        for pipeline, columns in output.rows:
            for row in _rows(columns, self._deployment.schemas[pipeline.result_topic]):
                place = pipeline.name, _primary_key(pipeline, row), row["source_offset"], self._is_repairing
                assert self._written.setdefault(place, row) == row, (self._written[place], row)
        super()._write_rows(output)


DEPLOYED = """
from fluvial import Pipeline, Tumbling
from support.lookups import METERS, READINGS, declare

TOTALS = {"window": Tumbling(600_000), "join": METERS, "value": "used", "aggregates": ("count", "sum")}
DECLARATION = declare(
    Pipeline(READINGS, key="building", table="by_building", **TOTALS),
    Pipeline(READINGS, key=("meter", "tariff"), table="by_tariff", **TOTALS),
)
"""
# Imports and the gateway take earlier times for those of a clock that is not set.
START_MS = 1_772_409_600_000


class DeployedLookup:
    """Two pipelines that join `METERS` on real servers, and the commands that feed them."""

    def __init__(self, settings: Settings, folder: Path, rng: random.Random) -> None:
        (folder / "declaration.py").write_text(DEPLOYED)
        worker = {"declarations": str(folder / "declaration.py"), "shipped": False, "instance_id": "only"}
        self.settings = configured(settings, kafka={"partitions": 2}, worker=worker)
        self.commands = Commands(environment(self.settings, PYTHONPATH=str(Path(__file__).parents[1])), folder)
        self.readings = [one | {"event_time": START_MS + one["event_time"]} for one in random_readings(rng, 200)]
        self.versions: list[Version] = []
        self._rng = rng
        self.commands.run("init", "--quiet")

    def import_readings(self) -> None:
        self.commands.run("import", READINGS.name, self._write("readings", self.readings), "--complete")

    def load_versions(self, count: int) -> str:
        """Load random versions, and return what the command prints."""
        versions = [dict.fromkeys(METERS.fields) | random_version(self._rng, METERS) for _ in range(count)]
        # In files, an empty text is null.
        versions = [v | {"valid_from": START_MS + v["valid_from"], "building": v["building"] or None} for v in versions]
        self.versions += versions
        return self.commands.run("lookups", "load", "meters", self._write("meters", versions), "--last-line-wins").out

    def differences(self) -> list[str]:
        """Compare the tables with SQL."""
        tables, problems = {"readings": self.readings, "meters": versions_table(METERS, self.versions)}, []
        with connected(self.settings.cassandra, "read") as session:
            for pipeline in load_catalog(self.settings).engine.pipelines:
                statement = table_sql(pipeline, joined_sql("SELECT DISTINCT * FROM readings", [METERS]))
                expected = sql.query(statement, **tables)
                rows = [
                    row.columns for row in TableReader(session, self.settings.cassandra.keyspace, pipeline.name).rows()
                ]
                assert len(expected) > 3
                problems += sql.differences(pipeline.key, rows, expected)
        return problems

    def _write(self, name: str, rows: Sequence[Version]) -> str:
        path = self.commands.folder / f"{name}.ndjson"
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        return str(path)
