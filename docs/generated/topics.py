"""The reference of topics, schemas and tables, generated from the shipped declarations and CQL files."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR, load_schema
from fluvial.base.query.tables import CATALOGUE, FORMER_CATALOGUE
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS
from fluvial.stream_apps.plan.graph import Catalog

from . import NOTE, cell

HEAD = f"""{NOTE}

# Topics, schemas and Cassandra tables

`fluvial init` creates and verifies the topics, schemas and tables that a deployment needs. Avro records are in
[Confluent's wire format](records.md#framing), and their subjects are named `<topic>-value`, with the
compatibility `BACKWARD_TRANSITIVE`.

## Shipped views

[iot.sql](../../stream_apps/iot.sql) and [social.sql](../../stream_apps/social.sql) declare these views, each with its
[lag](freshness.md#lag). The setting [`worker.shipped`](settings.md#worker) chooses among them. Every view has the columns
`window_start`, `window_end` and `final`, and a partition has its newest rows first. `day` is the UTC day of `window_start`,
and `month` is the first day of its month. `final` is true from one minute after the end of the window, but late events still
change the row.

| view | partition key | further columns |
|---|---|---|"""
TOPICS = """
A reading is stored once for each `sensor_id`, `metric`, `event_time` and `sequence`; without a `sequence`, its `value` counts
instead. A post is stored once for each `author_id` and `post_id`. The tables of these topics keep all events. To let readings
expire, declare `Declaration(topics=replace(READINGS, retention=timedelta(days=90)))` in a Python file, with `READINGS` from
`fluvial.stream_apps.declare.topics`.

## Topics

| topic | content |
|---|---|"""
MORE_TOPICS = """| `TABLE` | the [records](records.md#your-own-producers) of a table |
| `fluvial.VIEW` | the [changes of a view](results.md#kafka-consumers) |
| `fluvial.alerts` | [alerts](../results.md#raise-alerts) as `fluvial.Alert`, if a view raises any |
| `<topic>.dead-letter` | records of any topic above that could not be processed, as `fluvial.DeadLetter` |
| `<topic>.source.dead-letter` | the same for the records of an [external topic](sources.md) |

The other topics are internal:

| topic | content |
|---|---|
| `<topic>.source.position` | how far an external topic is copied |
| `fluvial.feeds.cursors` | the positions of feeds |
| `fluvial.pseudonym-keys` | fingerprints of the pseudonym keys |
| `fluvial.dead-letters.handled` | which dead letters were redriven or discarded |
| `fluvial.erased-records` | the offsets of erased and deleted records |
| `TABLE.fluvial-tasks.N` | the records of a table that has a [router](sizing.md#tasks) |
| `fluvial.all-views.shuffle`, `fluvial.VIEW.shuffle` | repartitioned rows |
| `<worker.group>.checkpoints` | the state of the workers |
| `<worker.group>.checkpoints.segments` | the files of tables and views, unless `storage.url` is set |
| `<worker.group>.deployment` | what is deployed, and unfinished changes |
| `<worker.group>.lease` | which command is changing the deployment |

## Avro records
"""
ALERT = """### fluvial.Alert

One state of an alert, with the columns of the Cassandra table [`alerts`](#alerts) apart from `day`. An alert is known by `rule`,
`key` and `window_start`, and the record with the greatest `generation` and `source_offset` is its state. `pipeline` names its
view, `measure` the column of its `value`, and `resolved_at` the time at which its row disappeared.
"""
TABLES = """## Cassandra tables

The keyspace `cassandra.keyspace` has these beside [those of the views](results.md#cassandra-tables). `schema_migrations` lists
the CQL files that `fluvial init` has applied.
"""
WINDOW_COLUMNS = ("window_start", "window_end", "final")
TABLE = re.compile(r"^CREATE TABLE IF NOT EXISTS (\w+) \((.*?)^\) WITH .*?comment = '([^']*)'", re.M | re.S)


def page() -> str:
    """Return the page."""
    topics = [f"| `{topic.name}` | events as `{topic.event}` |" for topic in SHIPPED_TOPICS]
    names = [*(topic.event for topic in SHIPPED_TOPICS), "fluvial.DeadLetter"]
    records = [line for name in names for line in _record(load_schema(name))]
    return "\n".join([HEAD, *_views(), TOPICS, *topics, MORE_TOPICS, *records, ALERT, TABLES, *_tables()])


def _views() -> Iterator[str]:
    for view in Catalog(list(map(load_shipped, APPLICATIONS))).views:
        key = view.layout.partition_key
        names = [column.name for column in view.columns]
        assert {*WINDOW_COLUMNS} <= {*names}, "the page says that every view has them"
        others = [name for name in names if name not in (*key, *WINDOW_COLUMNS)]
        yield f"| `{view.name}` | {' | '.join(', '.join(f'`{name}`' for name in part) for part in (key, others))} |"


def _record(schema: Mapping[str, Any]) -> Iterator[str]:
    yield f"### {_full_name(schema)}\n"
    if "doc" in schema:
        yield f"{schema['doc']}\n"
    yield "| field | type | meaning |"
    yield "|---|---|---|"
    for f in schema["fields"]:
        default = f", default `{json.dumps(f['default'])}`" if f.get("default") is not None else ""
        yield f"| `{f['name']}` | {_avro(f['type'])}{default} | {cell(f.get('doc', ''))} |"
    yield ""


def _tables() -> Iterator[str]:
    """Yield a section for every table of the shipped CQL files."""
    for path in sorted(SCHEMA_DIR.glob("*.cql")):
        for name, body, comment in TABLE.findall(path.read_text(encoding="utf-8")):
            *columns, key = (line.strip().rstrip(",") for line in body.strip().splitlines())
            yield f"### {name}\n"
            if name == FORMER_CATALOGUE:
                yield f"This table has the same columns as `{CATALOGUE}`, which gets all new series.\n"
                continue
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
