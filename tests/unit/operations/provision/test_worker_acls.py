"""A resize is refused if the ACLs would keep the workers from their new topics."""

from dataclasses import replace

import pytest
from confluent_kafka.admin import AclBinding

from fluvial import Declaration, Topic
from fluvial.errors import PipelineError, ProvisioningError
from fluvial.formats.division import Division
from fluvial.operations.provision.worker_acls import require_worker_permissions
from fluvial.plan.graph import Catalog
from fluvial.settings import Settings
from fluvial.stream_apps.loading import load_catalog

FORMER = [
    "group fluvial-worker literal User:w * read allow",
    "topic fluvial-worker.checkpoints literal User:w * write allow",
    "topic sales literal User:w * all allow",
    "topic sales literal User:analyst * read allow",
]
TASKS = "topic sales.fluvial-tasks. prefixed User:w * all allow"
ROUTERS = "group fluvial-worker.router. prefixed User:w * read allow"


def check(lines: list[str]) -> str:
    catalog = Catalog([Declaration.from_sql("CREATE TABLE sales (id BIGINT PRIMARY KEY)")])
    acls = [AclBinding(*line.split()) for line in lines]
    try:
        require_worker_permissions(Settings(), catalog.with_division(Division(12, 2)), acls)
    except ProvisioningError as error:
        return error.message.split("User:w lacks the permission ")[1]
    return ""


@pytest.mark.parametrize(
    ("lines", "missing"),
    [
        ([], ""),
        (FORMER, "Read for topic sales.fluvial-tasks.12"),
        ([*FORMER, TASKS], "Read for group fluvial-worker.router.sales.fluvial-tasks.12"),
        ([*FORMER, TASKS, ROUTERS], ""),
        ([*FORMER, ROUTERS, "topic * literal User:* * all allow"], ""),
        (
            [*FORMER, TASKS, ROUTERS, "topic sales. prefixed User:* * write deny"],
            "Write for topic sales.fluvial-tasks.12",
        ),
        ([*FORMER, TASKS, ROUTERS, "topic sales. prefixed User:* 127.0.0.2 write deny"], ""),
    ],
)
def test_the_missing_permission_is_named(lines: list[str], missing: str) -> None:
    assert check(lines) == missing


def test_names_of_task_topics_cannot_be_declared() -> None:
    def plan(name: str) -> Catalog:
        topic = Topic(name, "fluvial.iot.SensorReading", key="sensor_id")
        return Catalog([Declaration((replace(pipeline, source=topic),))])

    pipeline = load_catalog(Settings()).declarations[0].pipelines[0]
    assert "sales.tasks.1" in plan("sales.tasks.1").event_topics
    with pytest.raises(PipelineError, match="reserved for the task topics"):
        plan("sales.fluvial-tasks.1")
