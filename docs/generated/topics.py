"""The reference of topics, schemas and tables, generated from the shipped declarations and CQL files."""

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR, load_schema
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.declare.topics import SHIPPED_TOPICS
from fluvial.stream_apps.plan.graph import Catalog

from . import NOTE, cell

HEAD = f"""{NOTE}

# Topics, schemas and Cassandra tables

`fluvial init` creates and verifies these. Values are Avro in Confluent's wire format (a zero byte, a schema id in four
bytes, the datum); producers can also put the id or GUID into the header `__value_schema_id`. Subjects are named
`<topic>-value`, with the compatibility `BACKWARD_TRANSITIVE`. Partitions are murmur2 of the key, as in Java clients.

## Shipped views

[iot.sql](../../stream_apps/iot.sql) and [social.sql](../../stream_apps/social.sql) declare these views over the built-in
topics. The setting [`worker.shipped`](settings.md#worker) chooses among them. `day` is the UTC day of `window_start`, and
`month` the first day of its month. A partition has its newest rows first. A row says `final` from one minute after the end of
its window, and late events still change it. Under steady traffic, they have these [lags](freshness.md#lag): none for
`sensor_latest`, 30 seconds for `sensor_minute`, 5 minutes for `sensor_hour` and 15 minutes for `site_day`; 10 seconds for the
social views of minutes, and 30 seconds for the other social views.

| view | partition key | further columns |
|---|---|---|"""
TOPICS = """
A reading is stored once for each `sensor_id`, `metric`, `event_time` and `sequence`; without a `sequence`, its `value` counts
instead. A post is stored once for each `author_id` and `post_id`. The tables of these topics keep all events. To let readings
expire, declare `Declaration(topics=replace(READINGS, retention=timedelta(days=90)))` in a Python file, with `READINGS` from
`fluvial.stream_apps.declare.topics`.

## Topics

| topic | content | Avro record |
|---|---|---|"""
MORE_TOPICS = """| `fluvial.alerts` | [alerts](../results.md#raise-alerts), if a view raises any | `fluvial.Alert` |
| `<topic>.dead-letter` | records of any topic above that could not be processed | `fluvial.DeadLetter` |
| `<topic>.source.dead-letter` | invalid records of an [external source](sources.md) | `fluvial.DeadLetter` |
| `<topic>.source.position` | how far that source is copied; compacted, one partition | none: JSON |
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
[Dead letters](../changes.md#fix-dead-letters) keep the key of the source record.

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
TABLE = re.compile(r"^CREATE TABLE IF NOT EXISTS (\w+) \((.*?)^\) WITH .*?comment = '([^']*)'", re.M | re.S)


def page() -> str:
    """Return the page."""
    topics = [f"| `{topic.name}` | events | `{topic.event}` |" for topic in SHIPPED_TOPICS]
    names = [*(topic.event for topic in SHIPPED_TOPICS), "fluvial.DeadLetter"]
    records = [line for name in names for line in _record(load_schema(name))]
    return "\n".join([HEAD, *_views(), TOPICS, *topics, MORE_TOPICS, *records, ALERT, TABLES, *_tables()])


def _views() -> Iterator[str]:
    for view in Catalog(list(map(load_shipped, APPLICATIONS))).views:
        key = view.layout.partition_key
        others = (column.name for column in view.columns if column.name not in key)
        yield f"| `{view.name}` | {' | '.join(', '.join(f'`{name}`' for name in names) for names in (key, others))} |"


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
