"""Plans the changes that need no rebuild: new schemas of tables, and safer settings of topics.

`fluvial apply` registers a table's schema if it differs from the latest in the registry. In an undo, it withdraws the later
schemas that the restored one cannot read. A topic is unsafe if its retention or its number of in-sync replicas could lose
records.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from fluvial.base.diagnostics.counts import join_names
from fluvial.base.formats.avro.sql_types import (
    IGNORES_CONFLICTS,
    IGNORES_UNKNOWN_FIELDS,
    SQL_TABLE,
    SQL_TYPE,
    TAKES_TIME_OF_RECEIPT,
)
from fluvial.base.transport.admin import KafkaAdmin
from fluvial.deployment.changes.compare import (
    describe_changes,
)
from fluvial.deployment.provision.table_subjects import (
    compare_table_schema,
    is_latest,
    list_later_versions,
    list_unreadable_columns,
)
from fluvial.deployment.provision.topic_settings import find_unsafe_topics
from fluvial.deployment.provision.topics import topic_specs
from fluvial.operations.apply.changes import Change, PlanOptions
from fluvial.operations.apply.sources import PlanSources

_READABLE_RECORDS = (
    "columns with which its existing records can be read: new ones must allow null, and Avro must be able to read "
    "a changed type from the previous one, such as BIGINT from INTEGER, but not the reverse. "
    "A renamed column needs the option renamed_from. For other changes, publish the records again into a new table"
)


def find_altered_tables(sources: PlanSources, options: PlanOptions) -> Iterator[Change]:
    """Yield a change for each table whose schema is not the latest one. `CopyPlanner` compares the external ones."""
    for table in sources.catalog.tables.values():
        schema = sources.catalog.schema_of(table.topic)
        subject = f"{table.topic}-value"
        if table.source or SQL_TABLE not in schema or is_latest(sources.registry, subject, schema):
            continue
        if (comparison := compare_table_schema(sources.registry, subject, schema)) is None:
            yield Change(table.name, "add", 0, effects=(f"create the topic {table.topic}",))
            continue
        registered, is_compatible = comparison
        before = _describe_table(registered)
        after = _describe_table(schema)
        renames = {old: new for old, new in table.new_names.items() if f"column {old}" in before}
        for old, new in renames.items():
            before[f"column {new}"] = before.pop(f"column {old}")
        reasons = [f"column {old} is renamed to {new}" for old, new in renames.items()]
        if before != after:
            reasons += describe_changes(before, after)
        reasons = reasons or ["its options, constraints or defaults, or the order of its columns, have changed"]
        needs = [] if is_compatible else [_READABLE_RECORDS]
        effect = "register its new schema; gateways follow the workers, and other producers use it after a restart"
        change = Change(table.name, "alter", 0, tuple(reasons), (effect,), needs=tuple(needs))
        is_undone = table.name in options.restored and options.restored[table.name].rebuild is not None
        if needs and is_undone and (versions := list_later_versions(sources.registry, subject, schema)):
            withdrawal = f"soft-delete the later versions of subject {subject}: {', '.join(map(str, sorted(versions)))}"
            columns = list_unreadable_columns(sources.registry, subject, schema)
            loss = f"the records of these versions that have no fitting value of {', '.join(columns)}; they become dead letters"
            change = replace(change, effects=(withdrawal,), losses=(loss,) if columns else (), needs=())
        yield change


def plan_topic_settings(sources: PlanSources) -> Iterator[Change]:
    """Yield a change for each group of topics that could lose records for the same reason."""
    kafka = sources.settings.kafka
    specs = topic_specs(sources.catalog, kafka, sources.settings.worker.group)
    groups = defaultdict[tuple[str, str], list[str]](list)
    for unsafe in find_unsafe_topics(KafkaAdmin.connect(kafka), specs):
        groups[f"{unsafe.problem}, so {unsafe.risk}", f"set {unsafe.assignments}"].append(unsafe.topic)
    for (reason, effect), topics in groups.items():
        yield Change(join_names(topics), "configure", 0, (reason,), (effect,))


def _describe_table(schema: Mapping[str, Any]) -> dict[str, str]:
    rules = schema.get(SQL_TABLE, {})
    not_null = rules.get("not_null", ())
    return {
        "record key": f"({', '.join(rules.get('record_key', ()))})",
        "unknown_fields": "'ignore'" if schema.get(IGNORES_UNKNOWN_FIELDS) else "'reject'",
        "missing_time": "'received'" if schema.get(TAKES_TIME_OF_RECEIPT) else "'reject'",
        "on_conflict": "'ignore'" if schema.get(IGNORES_CONFLICTS) else "'reject'",
    } | {
        f"column {field['name']}": field[SQL_TYPE] + (" NOT NULL" if field["name"] in not_null else "")
        for field in schema["fields"]
        if SQL_TYPE in field
    }
