"""Topics that another process creates at the same time."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import KafkaError, KafkaException

from fluvial import Declaration
from fluvial.deployment.provision.topics import TopicSpec, ensure_topics, topic_specs
from fluvial.errors import ProvisioningError
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.graph import Catalog


def answered(result: Any = None, error: Exception | None = None) -> "Future[Any]":
    done: Future[Any] = Future()
    done.set_exception(error) if error else done.set_result(result)
    return done


class Admin:
    """The controller already has the topic; the broker lists it after some requests."""

    def __init__(self, late: int) -> None:
        self._late = late

    def list_topics(self, timeout: float) -> Any:
        self._late -= 1
        topic = SimpleNamespace(partitions={0: SimpleNamespace(replicas=[1])})
        return SimpleNamespace(topics={} if self._late >= 0 else {"t": topic})

    def create_topics(self, new: list[Any], **_: Any) -> dict[str, "Future[Any]"]:
        exists = KafkaException(KafkaError(KafkaError.TOPIC_ALREADY_EXISTS))
        return {topic.topic: answered(error=exists) for topic in new}

    def describe_configs(self, resources: list[Any], **_: Any) -> dict[Any, "Future[Any]"]:
        return {r: answered({"retention.ms": SimpleNamespace(value="1")}) for r in resources}


def test_topic_created_by_another_process_is_compared() -> None:
    [found] = ensure_topics(Admin(late=3), [TopicSpec("t", 1, 1, {"retention.ms": "1"})])  # type: ignore[arg-type]
    assert found.state == "verified"


class ManagedService(Admin):
    """A service that rejects some settings of topics."""

    def __init__(self) -> None:
        super().__init__(late=0)
        self.created: dict[str, dict[str, str]] = {}

    def list_topics(self, timeout: float) -> Any:
        topic = SimpleNamespace(partitions={0: SimpleNamespace(replicas=[1])})
        return SimpleNamespace(topics=dict.fromkeys(self.created, topic))

    def create_topics(self, new: list[Any], **_: Any) -> dict[str, "Future[Any]"]:
        rejected = KafkaException(KafkaError(KafkaError.INVALID_CONFIG))
        accepted = [t for t in new if "segment.bytes" not in t.config]
        self.created |= {t.topic: t.config for t in accepted}
        return {t.topic: answered(error=None if t in accepted else rejected) for t in new}

    def describe_configs(self, resources: list[Any], **_: Any) -> dict[Any, "Future[Any]"]:
        shown = {"cleanup.policy": "compact", "segment.bytes": "1073741824"}
        return {r: answered({n: SimpleNamespace(value=v) for n, v in shown.items()}) for r in resources}


def test_topics_are_created_without_settings_that_the_service_rejects() -> None:
    service = ManagedService()
    spec = TopicSpec("checkpoints", 1, 1, {"cleanup.policy": "compact", "segment.bytes": "67108864"})
    assert [f.state for f in ensure_topics(service, [spec])] == ["created"]  # type: ignore[arg-type]
    assert service.created == {"checkpoints": {"cleanup.policy": "compact", "min.insync.replicas": "1"}}
    assert [f.state for f in ensure_topics(service, [spec])] == ["verified"]  # type: ignore[arg-type]


def test_many_partitions_are_created_with_several_requests() -> None:
    class Controller(ManagedService):
        def create_topics(self, new: list[Any], **options: Any) -> dict[str, "Future[Any]"]:
            assert sum(t.num_partitions for t in new) <= 10_000
            return super().create_topics(new, **options)

    admin = Controller()
    found = ensure_topics(admin, [TopicSpec(f"t{i}", 512, 1, {}) for i in range(40)])  # type: ignore[arg-type]
    assert [f.state for f in found] == ["created"] * 40
    assert len(admin.created) == 40


class RestrictedService(ManagedService):
    """Accepts only some settings. ``reason`` is its error message, in which {} is the first rejected setting."""

    def __init__(self, allowed: set[str], reason: str) -> None:
        super().__init__()
        self._allowed, self._reason = allowed, reason

    def list_topics(self, timeout: float) -> Any:
        topic = SimpleNamespace(partitions={0: SimpleNamespace(replicas=[1, 2, 3])})
        return SimpleNamespace(topics=dict.fromkeys(self.created, topic))

    def create_topics(self, new: list[Any], **_: Any) -> dict[str, "Future[Any]"]:
        answers = {}
        for topic in new:
            if rejected := sorted(topic.config.keys() - self._allowed):
                error = KafkaError(KafkaError.INVALID_CONFIG, self._reason.format(rejected[0]))
                answers[topic.topic] = answered(error=KafkaException(error))
            else:
                self.created[topic.topic] = topic.config
                answers[topic.topic] = answered()
        return answers

    def describe_configs(self, resources: list[Any], **_: Any) -> dict[Any, "Future[Any]"]:
        configs = {r: {"min.insync.replicas": "2", **self.created[r.name]} for r in resources}
        return {r: answered({n: SimpleNamespace(value=v) for n, v in config.items()}) for r, config in configs.items()}


MSK_SERVERLESS = {"cleanup.policy", "max.message.bytes", "message.timestamp.type", "retention.ms"}
VIEW = "CREATE MATERIALIZED VIEW sites AS SELECT site, count(*) AS n FROM iot_readings GROUP BY ALL"
SPECS = topic_specs(Catalog([Declaration.from_sql(VIEW)]), KafkaSettings(partitions=1, replication_factor=3), "workers")


@pytest.mark.parametrize("reason", ["Invalid configuration", "{} cannot be set"])
def test_all_topics_are_created_and_verified_on_msk_serverless(reason: str) -> None:
    service: Any = RestrictedService(MSK_SERVERLESS, reason)
    findings = ensure_topics(service, SPECS)
    assert {f.state for f in findings} == {"created"}
    assert findings[0].notes == tuple(
        f"the server rejects {one}; its own value applies" for one in ("min.insync.replicas=2", "retention.bytes=-1")
    )
    assert {f.state for f in ensure_topics(service, SPECS)} == {"verified"}


def test_only_the_rejected_settings_are_omitted() -> None:
    service: Any = RestrictedService(
        MSK_SERVERLESS | {"min.insync.replicas", "max.compaction.lag.ms"}, "{} cannot be set"
    )
    ensure_topics(service, SPECS)
    assert service.created["workers.checkpoints"].keys() >= {"min.insync.replicas", "max.compaction.lag.ms"}


def test_fewer_insync_replicas_than_declared_are_a_difference() -> None:
    service: Any = RestrictedService(set(), "")
    specs = [TopicSpec("t", 1, 3, {"min.insync.replicas": "3"})]
    assert [ensure_topics(service, specs)[0].state for _ in range(2)] == ["created", "differs"]


def test_rejected_setting_that_is_required_is_an_error() -> None:
    service: Any = RestrictedService(MSK_SERVERLESS - {"cleanup.policy"}, "{} cannot be set")
    with pytest.raises(ProvisioningError, match=r"cleanup\.policy cannot be set"):
        ensure_topics(service, SPECS)


@pytest.mark.parametrize(
    ("chosen", "counts"),
    [({}, [1, 1, 1, 4]), ({"partitions": 4}, [4, 4, 4, 4]), ({"topic_partitions": "shops=8"}, [8, 1, 1, 4])],
)
def test_topics_of_sql_have_one_partition_unless_a_number_is_chosen(chosen, counts) -> None:
    sql = """CREATE TABLE shops (shop VARCHAR PRIMARY KEY);
    CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM shops JOIN iot_readings ON shop = site;"""
    catalog = Catalog([Declaration.from_sql(sql)])
    specs = {spec.name: spec for spec in topic_specs(catalog, KafkaSettings(**chosen), "workers")}
    names = ("shops", "fluvial.total", "fluvial.all-views.shuffle", "iot.readings")
    assert [specs[name].partitions for name in names] == counts
    assert [specs[name].accepts_any_partitions for name in names] == [count == 1 for count in counts]
