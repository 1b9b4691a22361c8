"""Fills changing tables for the conversion of the pipelines of releases up to 0.6 into views. The functions block.

It publishes the rows of a DuckDB query into the table's topic, and reads them back to verify that no value is lost.
"""

# ruff: noqa: S608 -- all names are quoted

import asyncio
from dataclasses import dataclass
from typing import Any

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter, ReportProgress
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.quoting import quote_name
from fluvial.base.transport.publisher import open_publisher
from fluvial.base.transport.registry import Registry
from fluvial.deployment.changes import ChangeError
from fluvial.operations.audit.views.reference import ViewReference
from fluvial.operations.upgrade.events import LogInput
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES
from fluvial.producers.event_topics import event_topic
from fluvial.producers.files.events import EventEncoder
from fluvial.producers.files.import_plan import plan_table_rows
from fluvial.producers.files.source_files import Chunk
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.upgrade.carried_rows import list_names

ROWS_PER_PART = 65_536
_HINT = "nothing of the pipelines was changed. Correct or delete such rows with CQL, and run `fluvial apply` again"


@dataclass(frozen=True, slots=True)
class Copier:
    """Fills tables of a catalog from queries in a ``database``. Methods raise a `ChangeError` if a row does not fit."""

    settings: Settings
    catalog: Catalog
    registry: Registry
    database: Any
    report: ReportProgress

    def copy(self, name: str, select: str) -> None:
        """Return when the table's topic has all rows of a query, with equal values."""
        table = self.catalog.tables[name]
        columns = ", ".join(f"{quote_name(one.name)}::{one.type} AS {quote_name(one.name)}" for one in table.columns)
        rows = f"SELECT {columns} FROM ({select})"
        asyncio.run(self._publish(name, rows))
        reference = ViewReference(self.database, [table])
        reference.clear_records(name)
        log = read_logs(self.settings, [table.topic])[table.topic]
        LogInput(self.settings, self.catalog, self.registry, table, log).read_history(reference)
        is_present = f"{quote_name(table.deleted)} IS NOT true" if table.deleted else "true"
        stored = f"SELECT {list_names(one.name for one in table.columns)} FROM {quote_name(name)}"
        if missing := self.database.sql(f"FROM ({rows}) WHERE {is_present} EXCEPT {stored} LIMIT 1").to_arrow_table():
            raise ChangeError(f"table {name} cannot store the row {missing.to_pylist()[0]}", hint=_HINT)
        reference.clear_records(name)

    async def _publish(self, name: str, rows: str) -> None:
        topic_name = self.catalog.tables[name].topic
        topic = event_topic(self.catalog, topic_name)
        schema_id = self.registry.register(f"{topic_name}-value", topic.schema)
        plan = plan_table_rows(topic)
        # The stored values are pseudonyms already.
        encoder = EventEncoder(plan, Encoder(topic.schema, schema_id), privacy=NO_PRIVACY_RULES, check=None)
        [(count,)] = self.database.execute(f"SELECT count(*) FROM ({rows})").fetchall()
        meter = ProgressMeter(self.report, f"table {name}", "rows", count)
        async with open_publisher(self.settings.kafka) as publisher:
            for part in self.database.sql(rows).to_arrow_reader(ROWS_PER_PART):
                columns = dict(zip(part.column_names, part.columns, strict=True))
                events = encoder.encode(
                    Chunk(columns, (), np.arange(len(part)), (), lambda _: "", len(part), position=0)
                )
                for rejected in events.rejected:
                    row = part.slice(rejected.line, 1).to_pylist()[0]
                    raise ChangeError(f"table {name} cannot store the row {row}: {rejected.reason}", hint=_HINT)
                await publisher.publish(topic_name, events.keys, events.values)
                meter.add(len(part))
            await publisher.flush()
        meter.finish()
