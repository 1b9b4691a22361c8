"""The tasks of a routed table, without servers."""

from functools import cache

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.formats.division import Division
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.routing.packing import Packer
from fluvial.stream_apps.views.runtime.table_operator import TableOperator
from fluvial.stream_apps.worker.stage_factory import StageFactory
from fluvial.testing.inputs import encode_rows

NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000
EVENTS = """
CREATE TABLE t (k VARCHAR NOT NULL, n INTEGER) WITH (key = 'k');
CREATE MATERIALIZED VIEW v AS SELECT k, count(*) AS events FROM t GROUP BY k;
"""


@cache
def declare(sql: str, tasks: int) -> Catalog:
    return Catalog([Declaration.from_sql(sql)]).with_division(Division(1, tasks))


class Tasks:
    """The stages of a table, with their logs and dead letters."""

    def __init__(self, sql=EVENTS, tasks=3, erased=None, name="t"):
        catalog = declare(sql, tasks)
        self.table = catalog.tables[name]
        self.schema = catalog.schema_of(self.table.topic)
        self.schemas = StaticSchemas({1: self.schema})
        topic = self.table.task_topic
        self.factory = StageFactory(
            WorkerSettings(dead_letter_run=20),
            catalog.plans(),
            {topic: Decoder(self.schema, self.schemas)},
            {topic: tasks},
            DeploymentRecord(),
            skipped_by_views=dict.fromkeys(["table:t", "v"], erased or {}),
        )
        self.stages = [self.factory.new_stage(topic, task) for task in range(tasks)]
        self.logs = [[] for _ in range(tasks)]
        self.letters = []

    @property
    def tables(self):
        return [stage.operators_of(TableOperator)[0].table for stage in self.stages]

    def encode(self, rows, time_ms=NOW_MS):
        return [PlainRecord(0, time_ms, one.key, one.value) for one in encode_rows(rows, "t", self.schema, 1)]

    def new_packer(self, first_offsets=(), generation=0):
        return Packer(self.table, self.schema, self.schemas, first_offsets, generation)

    def route(self, *logs):
        self.deliver(self.new_packer().pack(fetch(log, partition) for partition, log in enumerate(logs)))

    def deliver(self, records, time_ms=NOW_MS):
        for one in records:
            stage = self.stages[one.partition]
            log = self.logs[one.partition]
            log.append(PlainRecord(len(log), time_ms, one.key, one.value, one.headers))
            output = stage.process(columns_of(stage.plan.topic, one.partition, log[-1:], len(log)))
            self.letters += [letter.fields for letter in output.dead + output.failures]

    def read(self, column):
        return sorted(value for table in self.tables for rows in table.scan() for value in rows[column].to_pylist())

    def count(self, outcome):
        return sum(stage.ledger()["v"][outcome] for stage in self.stages)


def fetch(log, partition=0):
    return columns_of("t", partition, [one._replace(offset=offset) for offset, one in enumerate(log)], len(log))
