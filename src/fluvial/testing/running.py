"""`run`: computes the views of a declaration in memory, from the events that a test gives.

The events arrive all at once, or at the times of a timeline (a list of `At`). The records of a changing table are published in
rounds, between which the views refresh, so that they see updates and deletions and not only the last version of each row.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.avro.schema import SCHEMA_DIR, read_datum
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.errors import SchemaError
from fluvial.services.warm_up import announced_compilation
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing.inputs import EncodedEvent, InvalidEvent, TopicInput, name_inputs, read_once
from fluvial.testing.memory import Deployment, MemoryWorker, Result, milliseconds
from fluvial.testing.timeline import Arrival, At, TimelineWorker, is_timeline, list_arrivals

if TYPE_CHECKING:
    from fluvial import Pipeline
# Each round costs a refresh of all views.
MAX_ROUNDS = 16


def run(
    declared: "Declaration | Pipeline",
    events: "TopicInput | Mapping[str, TopicInput] | Iterable[At]",
    *,
    until: datetime | str | None = None,
    topic: str | None = None,
    schema_dir: Path = SCHEMA_DIR,
    lookups: Mapping[str, TopicInput] | None = None,
) -> Result:
    """Run the views of a declaration on events, and return their rows, the alerts and the dead letters.

    The result has the rows to which the views converge. Views are refreshed before a record replaces or deletes a row, up to
    16 times for each table.

    Args:
        declared: a `Declaration`, which names its own directory, or a `Pipeline` whose event's Avro file is in ``schema_dir``.
        events: the events by field, in the order in which the topic has them; times are datetimes, texts like
            ``2026-03-01T12:00:00Z`` or epoch milliseconds. Or a table of PyArrow, pandas, polars or DuckDB. With several
            topics, a dict of such events by topic or table. Under the name of an `External` topic, its raw records: each is an
            `ExternalRecord`, or only its value. All of them arrive at once, and none expire. To let time pass between them,
            give a timeline: a list of `At`.
        until: ``now()`` in views, which also decides which windows are ``final`` and which rows of SQL views are past their
            ``retention``. By default it is the present, or the last time of a timeline.
        topic: the topic or table of the events, instead of a dict.
        lookups: rows of changing tables by their names, which arrive before the events. The rows of a `Lookup` have its key, its
            fields, and ``valid_from`` (by default 1970) or ``deleted``.

    Raises:
        PipelineError: the declaration has no such table or topic, or several and none is named; or a timeline goes back in time.
        SchemaError: an event or a row does not fit its schema.
    """
    deployment = Deployment(plan_declared(declared, schema_dir))
    for notice in deployment.catalog.notices:
        sys.stderr.write(f"fluvial: {notice}\n")
    with announced_compilation(lambda message: sys.stderr.write(f"fluvial: {message}\n")):
        until_ms = milliseconds(until)
        given = read_once(events)
        worker: MemoryWorker
        if is_timeline(given):
            arrivals = list_arrivals(given, topic, until_ms)
            worker = TimelineWorker(deployment, arrivals[0].time_ms)
            not_copied = _publish_in_rounds(worker, deployment, lookups or {})
            not_copied += _publish_timeline(worker, deployment, arrivals, until_ms)
        else:
            worker = MemoryWorker(deployment, until_ms)
            not_copied = _publish_in_rounds(worker, deployment, lookups or {})
            not_copied += _publish_in_rounds(worker, deployment, name_inputs(given, topic))
        result = worker.run()
    given_names = [one.name for one in declared.pipelines] if isinstance(declared, Declaration) else [declared.name]
    subject = given_names[0] if len(given_names) == 1 else None
    return replace(result, dead_letters=[*not_copied, *result.dead_letters], subject=subject)


def plan_declared(declared: "Declaration | Pipeline", schema_dir: Path) -> Catalog:
    """Return the catalog of what a test has given."""
    return Catalog([declared if isinstance(declared, Declaration) else Declaration((declared,), schema_dir=schema_dir)])


def _publish_timeline(
    worker: TimelineWorker, deployment: Deployment, arrivals: Sequence[Arrival], until_ms: int | None
) -> list[InvalidEvent]:
    """Publish each input at its time, and return the external records that cannot be copied."""
    not_copied = []
    for arrival in arrivals:
        worker.wait_until(arrival.time_ms)
        try:
            not_copied += _publish_in_rounds(worker, deployment, arrival.inputs)
        except SchemaError as error:
            raise SchemaError(f"at {iso_from_ms(arrival.time_ms)}: {error.message}", hint=error.hint) from None
    if until_ms is not None:
        worker.wait_until(until_ms)
    return not_copied


def _publish_in_rounds(
    worker: MemoryWorker, deployment: Deployment, inputs: Mapping[Any, TopicInput]
) -> list[InvalidEvent]:
    """Publish inputs by topic, and return the external records that cannot be copied."""
    records, not_copied = deployment.read_inputs(inputs)
    tables = {table.topic: table for table in deployment.catalog.tables.values()}
    later_rounds = []
    for topic, own in records.items():
        first, *others = _divide_into_rounds(tables.get(topic), deployment.schemas[topic], own)
        worker.publish_records(topic, first)
        later_rounds += [(topic, other) for other in others]
    for topic, changes in later_rounds:
        worker.catch_up()
        worker.publish_records(topic, changes)
    return not_copied


def _divide_into_rounds(
    table: SqlTable | None, schema: Mapping[str, Any], records: Sequence[EncodedEvent]
) -> list[Sequence[EncodedEvent]]:
    """Return consecutive parts of a topic's records. A part ends before a record that changes one of its rows.

    Within one refresh, views would see only the last version of a row.
    """
    if table is None or not table.primary_key or len({record.key for record in records}) == len(records):
        return [records]
    fields = [
        one["name"]
        for one, column in zip(schema["fields"], table.columns, strict=False)
        if column.name in table.primary_key
    ]
    starts = [0]
    keys: set[object] = set()
    for number, record in enumerate(records):
        key: object = record.key
        if len(fields) > 1 and record.value is not None:  # the record key may be only a part of the primary key
            row = read_datum(record.value, schema)
            key = repr([row[name] for name in fields])
        if key in keys:
            starts.append(number)
            keys.clear()
        keys.add(key)
    step = -(-len(starts) // MAX_ROUNDS)
    return [records[begin:end] for begin, end in pairwise([*starts[::step], len(records)])]
