"""What services need for views, and what they report about them."""

import pytest

from fluvial.base.diagnostics.metrics import VIEW_FAILURES, VIEW_LAG, MetricSpec
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.base.formats.division import Division
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.deployment.provision.rights import service_rights
from fluvial.deployment.provision.topics import topic_specs
from fluvial.operations.apply.changes import Alterations, Change, ChangePlan
from fluvial.operations.apply.steps.context import can_reload
from fluvial.operations.doctor.kafka import check_tasks
from fluvial.settings import KafkaSettings, Settings, settings_from
from fluvial.stream_apps.declare.declaration import Declaration
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.marks import refresh_mark
from fluvial.stream_apps.views.routing.positions import router_group
from fluvial.stream_apps.worker.metrics import WorkerMetrics
from fluvial.stream_apps.worker.stage import PartitionStage

SQL = """
CREATE TABLE sales (shop VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, item VARCHAR)
WITH (key = 'shop', time = 'event_time');
CREATE MATERIALIZED VIEW items AS SELECT item::INT AS number, count(*) AS sales FROM sales GROUP BY ALL;
"""


def test_only_the_shared_shuffle_topic_is_created_although_settings_name_that_of_a_view() -> None:
    kafka = KafkaSettings(topic_partitions="fluvial.items.shuffle=3, *.shuffle=5")
    specs = topic_specs(Catalog([Declaration.from_sql(SQL)]), kafka, "workers")
    shuffles = {spec.name: spec.partitions for spec in specs if spec.name.endswith(".shuffle")}
    assert shuffles == {"fluvial.all-views.shuffle": 5}


def test_services_restart_for_a_lost_shuffle_topic_but_not_when_its_last_view_leaves() -> None:
    catalog = Catalog([Declaration.from_sql(SQL)])
    topics = ("fluvial.all-views.shuffle",)
    assert not can_reload(ChangePlan((Change("items", "rebuild", 1),), alterations=Alterations(topics)), catalog)
    assert can_reload(ChangePlan((Change("other", "remove", 1),), alterations=Alterations(topics)), catalog)


@pytest.mark.parametrize("number", [1, 9, 20])
def test_permissions_cover_later_divisions_but_no_neighbours(number: int) -> None:
    catalog = Catalog([Declaration.from_sql(SQL)])
    settings = Settings()
    rights = {one.service: one.acls for one in service_rights(settings, catalog)}
    divided = catalog.with_division(Division(number, 2))

    def allows(service: str, operation: str, name: str) -> bool:
        acls = [acl for acl in rights[service] if operation in acl.operations]
        return any(name.startswith(acl.names) if acl.pattern == "prefixed" else name in acl.names for acl in acls)

    for topic in divided.topics_of_all_versions:
        assert allows("init", "Create", topic.name)
        assert allows("api", "Read", topic.name)
    for plan in divided.plans().values():
        assert all(
            allows("worker", "Write", topic) for topic in (plan.topic, plan.origin_topic, plan.dead_letter_topic)
        )
    assert allows("worker", "Read", router_group(settings, divided.tables["sales"]))
    assert not allows("worker", "Write", "sales.refunds")
    assert not allows("worker", "Write", "sales.2024")


@pytest.mark.parametrize(
    ("parallelism", "tasks", "workers", "findings"),
    [
        (None, 16, 1, ["table sales has 16 tasks for 1 worker"]),
        (None, 1, 3, ["table sales has 1 task for 3 workers"]),
        (4, 16, 0, ["worker.parallelism is 4, but table sales has 16 tasks"]),
        (None, 16, 0, []),
        (4, 4, 2, []),
    ],
)
def test_doctor_compares_tasks_with_workers(parallelism, tasks, workers, findings) -> None:
    catalog = Catalog([Declaration.from_sql(SQL)])
    partitions = dict.fromkeys(catalog.plans(), 1) | {"sales": tasks}
    advice = check_tasks(Settings(worker={"parallelism": parallelism}), catalog, partitions, workers)
    assert [one.what for one in advice] == findings


def test_services_may_write_all_that_a_view_needs() -> None:
    catalog = Catalog([Declaration.from_sql(SQL)])
    settings = settings_from({})
    rights = {one.service: one for one in service_rights(settings, catalog)}

    def topics(service: str, operation: str) -> set[str]:
        return {name for acl in rights[service].acls if operation in acl.operations for name in acl.names}

    inputs = {"sales", "fluvial.all-views.shuffle", "fluvial.items.shuffle", "fluvial-worker.checkpoints.segments"}
    assert inputs <= topics("worker", "Read")
    assert inputs | {"fluvial.items", "fluvial.items.shuffle.dead-letter"} <= topics("worker", "Write")
    of_tables = {"fluvial-worker.checkpoints", "fluvial-worker.deployment", "fluvial.erased-records"}
    assert inputs | of_tables <= topics("api", "Read")
    assert "fluvial.items" in topics("sink", "Read")
    assert "items" in {grant.table for grant in rights["sink"].grants if grant.permission == "MODIFY"}
    assert "sales" in topics("erase", "Write")
    assert "fluvial-worker.checkpoints" in topics("erase", "Read")
    assert {"fluvial-worker", "fluvial-sink"} <= topics("erase", "Describe")


def test_a_view_is_behind_by_its_oldest_dirty_or_unread_record() -> None:
    catalog = Catalog([Declaration.from_sql(SQL)])
    schema = catalog.schema_of("sales")
    decoder = Decoder(schema, StaticSchemas({1: schema}))
    stage = PartitionStage(
        catalog.plans()["sales"],
        0,
        decoder,
        limit=DeadLetterLimit(ratio=1, run=9),
        max_ahead_ms=0,
        partitions=dict.fromkeys(catalog.plans(), 1),
    )
    metrics = WorkerMetrics(wall=lambda: 100.0)
    metrics.assigned(stage)

    def read(metric: MetricSpec) -> float:
        return next(family.samples[("items",)] for family in metrics.collect() if family.name is metric)

    def lag_after(record: PlainRecord, log_end: int) -> float:
        metrics.batch(stage, stage.process(columns_of("sales", 0, [record], record.offset + 1), log_end), 0)
        return read(VIEW_LAG)

    event = DatumWriter(schema, 1).write({"shop": "a", "event_time": 0, "item": "tea"})
    assert lag_after(PlainRecord(0, 10_000, b"a", event, ()), 1) == 90
    assert lag_after(PlainRecord(1, 20_000, b"a", event, ()), 2) == 90
    mark = refresh_mark(stage.plan, 0, {"items": 0}, epoch=20_000)
    assert lag_after(PlainRecord(2, 30_000, mark.key, None, mark.headers), 4) == 70
    assert lag_after(PlainRecord(3, 40_000, mark.key, None, mark.headers), 4) == 0
    assert read(VIEW_FAILURES) == 2
