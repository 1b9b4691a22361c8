"""`fluvial apply` changes the number of tasks, on real servers."""

import random
from pathlib import Path

import pytest

from fluvial.base.transport.admin import existing_topics
from fluvial.base.transport.deployment import read_deployment
from fluvial.settings import Settings
from fluvial.stream_apps.log.bounds import read_logs
from support.view_deployments import DEFAULT_PARTITIONS, ViewDeployment, deployed_views
from support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.extended]

SQL = """
CREATE TABLE customers (customer VARCHAR PRIMARY KEY, city VARCHAR NOT NULL);
CREATE TABLE orders (customer VARCHAR NOT NULL, amount INTEGER NOT NULL) WITH (key = 'customer');
CREATE MATERIALIZED VIEW spent AS SELECT customer, sum(amount)::BIGINT AS total FROM orders GROUP BY customer;
CREATE MATERIALIZED VIEW sales AS
SELECT city, sum(total)::BIGINT AS total FROM spent JOIN customers USING (customer) GROUP BY city;
"""


def publish(views: ViewDeployment, rng: random.Random) -> None:
    names = [f"c{number}" for number in range(30)]
    views.publish("customers", [{"customer": name, "city": rng.choice("ABCD")} for name in names])
    views.publish("orders", [{"customer": rng.choice(names), "amount": amount} for amount in range(200)])


def publish_and_compare(views: ViewDeployment, rng: random.Random) -> None:
    publish(views, rng)
    until(lambda: not views.differences(), 120)


def set_parallelism(views: ViewDeployment, tasks: int) -> None:
    views.commands.environment = {**views.commands.environment, "FLUVIAL_WORKER__PARALLELISM": str(tasks)}


def kill_apply(views: ViewDeployment, failpoint: str) -> None:
    with views.commands.started("apply", FLUVIAL_FAILPOINTS=f"{failpoint}=kill") as process:
        process.wait(180)
    assert read_deployment(views.settings).is_sealed


@pytest.mark.trial
def test_running_workers_follow_resizes_and_interruptions(cluster_settings: Settings, tmp_path: Path) -> None:
    rng = random.Random(1)
    with (
        deployed_views(cluster_settings, tmp_path, SQL, partitions=DEFAULT_PARTITIONS) as views,
        views.commands.started("run", FLUVIAL_WORKER__CHECKPOINT_SECONDS="1"),
    ):
        publish_and_compare(views, rng)
        set_parallelism(views, 4)
        kill_apply(views, "resize.after-seals")
        publish(views, rng)
        set_parallelism(views, 1)
        assert "continue with the previous tasks" in views.commands.run("apply").out
        until(lambda: not views.differences(), 120)
        assert not read_deployment(views.settings).division.is_routed

        result_topics = list(views.catalog.result_schemas)
        results = read_logs(views.settings, result_topics)
        set_parallelism(views, 4)
        assert "worker.parallelism is 4, but they have 1 task" in views.commands.run("apply").out
        assert read_logs(views.settings, result_topics) == results
        publish_and_compare(views, rng)

        set_parallelism(views, 2)
        kill_apply(views, "resize.after-commit")
        publish(views, rng)
        assert "No changes" in views.commands.run("apply").out
        until(lambda: not views.differences(), 120)

        division = read_deployment(views.settings).division
        assert division.tasks == 2
        own_topics = {
            one for one in existing_topics(views.settings.kafka) if one.startswith(views.settings.kafka.topic(""))
        }
        internal_topics = {topic for topic in own_topics if ".fluvial-tasks." in topic or topic.endswith(".shuffle")}
        assert internal_topics == views.catalog.with_division(division).plans().keys()


@pytest.mark.trial
def test_added_partitions_move_the_state(cluster_settings: Settings, tmp_path: Path) -> None:
    rng = random.Random(2)
    with deployed_views(cluster_settings, tmp_path, SQL, is_upgraded=True) as views:
        topics = [table.topic for table in views.catalog.tables.values()]
        publish(views, rng)
        views.catch_up()
        views.expire(topics)
        publish(views, rng)
        views.add_partition(topics)
        publish(views, rng)

        output = views.commands.run("apply").out
        views.catch_up()

        assert "copy their state into 3 tasks" in output
        assert {read_deployment(views.settings).generation(view.name) for view in views.catalog.views} == {0}
        assert views.differences() == {}
