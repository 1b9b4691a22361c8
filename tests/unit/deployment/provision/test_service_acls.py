"""Missing permissions are named, and a resize is refused if the ACLs would keep the workers from their new topics."""

from unittest.mock import Mock

import pytest
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import AclBinding

from fluvial import Declaration, Pipeline, Topic, Tumbling
from fluvial.base.formats.division import Division
from fluvial.deployment.provision.rights import list_bindings, service_rights
from fluvial.deployment.provision.service_acls import require_worker_permissions
from fluvial.errors import PipelineError, ProvisioningError
from fluvial.operations.doctor.kafka import check_permissions
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog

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
        return Catalog([Declaration((Pipeline(topic, key="sensor_id", window=Tumbling(60_000), table="minutes"),))])

    assert "sales.tasks.1" in plan("sales.tasks.1").event_topics
    with pytest.raises(PipelineError, match="reserved for the task topics"):
        plan("sales.fluvial-tasks.1")


@pytest.fixture(scope="module")
def shop() -> Catalog:
    view = "CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM sales"
    return Catalog([Declaration.from_sql(f"CREATE TABLE sales (id BIGINT PRIMARY KEY); {view}")])


def grant_all(catalog: Catalog) -> list[AclBinding]:
    services = service_rights(Settings(), catalog)
    return [acl for rights in services for acl in list_bindings(f"plant-{rights.service}", rights)]


def ask_doctor(catalog: Catalog, answer: list[AclBinding] | KafkaException) -> list[str]:
    admin = Mock()
    admin.client.describe_acls().result.side_effect = [answer]
    return [f"{advice.level}: {advice.what}" for advice in check_permissions(Settings(), catalog, admin)]


def test_doctor_accepts_the_acls_of_init_also_after_a_resize(shop: Catalog) -> None:
    assert ask_doctor(shop, grant_all(shop)) == []
    assert ask_doctor(shop.with_division(Division(12, 2)), grant_all(shop)) == []


def test_doctor_names_what_each_service_lacks(shop: Catalog) -> None:
    added_since_0_4 = [
        AclBinding("topic", "fluvial.total", "literal", "User:plant-worker", "*", "read", "allow"),
        AclBinding("topic", "fluvial.total", "literal", "User:plant-erase", "*", "write", "allow"),
        AclBinding("topic", "sales.fluvial-tasks.", "prefixed", "User:plant-sink", "*", "describe", "allow"),
    ]
    assert ask_doctor(shop, [acl for acl in grant_all(shop) if acl not in added_since_0_4]) == [
        "warning: User:plant-worker lacks the permission Read for topic fluvial.total",
        "warning: User:plant-sink lacks the permission Describe for topic sales.fluvial-tasks.",
        "warning: User:plant-erase lacks the permission Write for topic fluvial.total",
    ]


@pytest.mark.parametrize("user", ["User:shared", "User:plant-worker"])
def test_doctor_accepts_implied_permissions_and_unused_services(shop: Catalog, user: str) -> None:
    allowed = [
        ("topic", "read"),
        ("topic", "write"),
        ("topic", "delete"),
        ("topic", "alter_configs"),
        ("group", "read"),
    ]
    acls = [AclBinding(kind, "*", "literal", user, "*", operation, "allow") for kind, operation in allowed]
    assert ask_doctor(shop, acls) == []


def test_doctor_notes_hidden_acls_but_not_a_missing_authorizer(shop: Catalog) -> None:
    assert ask_doctor(shop, KafkaException(KafkaError(KafkaError.SECURITY_DISABLED))) == []
    [finding] = ask_doctor(shop, KafkaException(KafkaError(KafkaError.CLUSTER_AUTHORIZATION_FAILED)))
    assert finding.startswith("note: cannot read Kafka's ACLs")
