"""The reference of topics, schemas and tables, generated from the shipped declarations and CQL files."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR, load_schema
from fluvial.base.formats.durations import format_duration
from fluvial.pipelines.declare.alert_rules import AlertRule, Silence
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.shipped import DECLARATION, SENSOR_MINUTE
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog

from . import NOTE, cell

HEAD = f"""{NOTE}

# Topics, schemas and Cassandra tables

`fluvial init` creates and verifies these. Values are Avro in Confluent's wire format (a zero byte, a schema id in four
bytes, the datum); producers can also put the id or GUID into the header `__value_schema_id`. Subjects are named
`<topic>-value`, with the compatibility `BACKWARD_TRANSITIVE`. Partitions are murmur2 of the key, as in Java clients.

## Pipelines
"""
TOPICS = """
A duplicate has the same value in the first identity field that is not null. *+ time* means that the event time must be equal,
too. The [Python API](python.md#pipeline) explains all fields.

## Topics

| topic | content | Avro record |
|---|---|---|"""
MORE_TOPICS = """| `<topic>.late` | late events of an event or rekeyed topic | `fluvial.LateEvent` |
| `<topic>.dead-letter` | records of any topic above that could not be processed | `fluvial.DeadLetter` |
| `<topic>.source.dead-letter` | invalid records of an [external source](sources.md) | `fluvial.DeadLetter` |
| `<topic>.source.position` | how far that source is copied; compacted, one partition | none: JSON |
| `social.deletions` | deleted posts; created by [`fluvial feed`](sources.md#deleted-posts) | `fluvial.social.PostDeletion` |
| `fluvial.pseudonym-keys` | fingerprints of the pseudonym keys; created at their first use; one partition | none: JSON |
| `fluvial.feeds.cursors` | positions of feeds; created by `fluvial feed`; compacted, one partition | none: JSON |
| `TABLE` | the records of a table | [that of its columns](records.md#column-types) |
| `fluvial.VIEW` | the changes of a view | [that of its columns](results.md#kafka-consumers) |
| `TABLE.fluvial-tasks.N` | [packs](formats.md#packs) of a table's records, if it has a [router](sizing.md#tasks) | internal |
| `fluvial.all-views.shuffle` | repartitioned rows. A view with a plan from 0.3 uses `fluvial.VIEW.shuffle` | internal |
| `<worker.group>.checkpoints` | state of the workers; compacted | none: binary |
| `<worker.group>.checkpoints.segments` | the files of tables and views, unless `storage.url` is set; compacted | none: binary |
| `<worker.group>.deployment` | what is deployed, with generations and unfinished changes; compacted, one partition | none: JSON |
| `<worker.group>.lease` | which command is changing the deployment; one partition, kept for a day | none: JSON |
| `fluvial.dead-letters.handled` | redriven and discarded dead letters; compacted, one partition | none: JSON |
| `fluvial.erased-records` | offsets of [erased records](../recovery.md#erase-a-person-or-sensor); compacted | none: JSON |

The record key of a built-in event topic is one text field (`sensor_id`, `author_id`).
Tables have [their own rules](records.md#record-key).
[Late events and dead letters](../changes.md#fix-dead-letters) keep the key of the source record. Keys of rekeyed and
result topics consist of the key fields.

**Ticks** are records with a null value and the header `fluvial-tick`: an instant in epoch milliseconds as decimal text. In
rekeyed topics the header `fluvial-upstream` names the partition that sent it. They advance
[event time](../pipelines.md#time-and-lateness). A tick of the year 1 with an empty key has no effect on results; imports and
tickers publish it to read Kafka's clock.

## Avro records

A result record, `fluvial.results.<name>`, has the columns of its [Cassandra table](#cassandra-tables) without `day` or `month`.
The records `fluvial.repartition.<name>` are internal.
"""
TABLES = """## Cassandra tables

In the keyspace `cassandra.keyspace`. Result rows are written completely, with the write timestamp
`(generation << 44) | source_offset`. `day` is the UTC day and `month` the first day of the UTC month of the window's start.
Rows are sorted by time, newest first. `sensor_readings` is only written with `sink.raw_readings`. `schema_migrations` lists
the CQL files that `fluvial init` has applied.
"""
TABLE = re.compile(r"^CREATE TABLE IF NOT EXISTS (\w+) \((.*?)^\) WITH .*?comment = '([^']*)'", re.M | re.S)
UNITS = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s"))
ROLES = {
    "events": "events",
    "rekeyed": "copies of events or rows under another key",
    "results": "result rows",
    "alerts": "[alerts](../results.md#raise-alerts); only if rules are declared",
}


def page() -> str:
    """Return the page."""
    rule = AlertRule("any", SENSOR_MINUTE.name, Silence(1))
    catalog = Catalog([DECLARATION, Declaration(alerts=(rule,))])
    topics = [f"| `{t.name}` | {ROLES[t.role]} | `{_full_name(t.schema)}` |" for t in catalog.topics if t.role in ROLES]
    schemas = {_full_name(t.schema): t.schema for t in catalog.topics if t.role != "results"}
    deletion = load_schema("fluvial.social.PostDeletion")
    public_schemas = [schema for schema in schemas.values() if schema["namespace"] != "fluvial.repartition"]
    records = [line for s in (*public_schemas, deletion) for line in _record(s)]
    return "\n".join([HEAD, *_pipelines(catalog), TOPICS, *topics, MORE_TOPICS, *records, TABLES, *_tables()])


def _pipelines(catalog: Catalog) -> Iterator[str]:
    yield "| pipeline | reads | key | window | time | lateness | identity | aggregates | bucket |"
    yield "|---|---|---|---|---|---|---|---|---|"
    for p in catalog.engine.pipelines:
        key = ", ".join(f"`{n}`" for n in p.key)
        cells = (
            f"`{p.name}`",
            f"`{p.source}`",
            key,
            p.window.describe(),
            *((p.time, format_duration(p.lateness_ms)) if p.window.becomes_final else ("–", "–")),
            _identity(p),
        )
        yield f"| {' | '.join((*cells, ', '.join(p.aggregates), p.table.bucket or 'none'))} |"


def _record(schema: Mapping[str, Any]) -> Iterator[str]:
    yield f"### {_full_name(schema)}\n"
    if "doc" in schema:
        yield f"{schema['doc']}\n"
    yield "| field | type | default | |"
    yield "|---|---|---|---|"
    for f in schema["fields"]:
        default = f"`{json.dumps(f['default'])}`" if "default" in f else ""
        yield f"| `{f['name']}` | {_avro(f['type'])} | {default} | {cell(f.get('doc', ''))} |"
    yield ""


def _tables() -> Iterator[str]:
    """Yield a section for every table of the shipped CQL files."""
    for path in sorted(SCHEMA_DIR.glob("*.cql")):
        for name, body, comment in TABLE.findall(path.read_text(encoding="utf-8")):
            *columns, key = (line.strip().rstrip(",") for line in body.strip().splitlines())
            yield f"### {name}\n"
            yield f"{comment}\n"
            yield f"`{key}`\n"
            yield f"{', '.join('`{}` {}'.format(*column.split(maxsplit=1)) for column in columns)}\n"


def _avro(kind: Any) -> str:
    if isinstance(kind, list):
        return " or ".join(_avro(k) for k in kind)
    if isinstance(kind, Mapping):
        if kind["type"] == "array":
            return f"array of {_avro(kind['items'])}"
        if kind["type"] == "record":
            return f"{kind['name']} ({', '.join(f['name'] for f in kind['fields'])})"
        return str(kind.get("logicalType", kind["type"]))
    return str(kind)


def _full_name(schema: Mapping[str, Any]) -> str:
    return f"{schema['namespace']}.{schema['name']}"


def _identity(p: PlannedPipeline) -> str:
    named = " or ".join(f"`{f}`" for f in p.identity)
    return f"{named} + time" if p.identity and p.identity_has_time else named
