"""The site of the lifecycle test on real servers, which other tests share. So it cannot lose the registry.

Each command is a process. No services run, so commands do their work, and `fluvial run --until-caught-up` does the rest.
"""

import shutil
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryFile
from threading import Lock

from confluent_kafka import Producer
from confluent_kafka.admin import NewPartitions

from fluvial.base.transport.admin import KafkaAdmin, admin_client, count_partitions
from fluvial.base.transport.connection import librdkafka_config
from fluvial.base.transport.deployment import read_deployment
from fluvial.deployment.provision.topics import delete_topics
from fluvial.operations.audit.views.reference import Row, list_rows
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied_loading import load_applied_catalog
from fluvial.stream_apps.views.deployment.deployed_plans import read_deployed_catalog
from support.forked import Process, start_process
from support.horizons import set_horizon
from support.key_readers import watching_keys
from support.lifecycle.running import ROUTED_TASKS, SequenceRun, declare_first
from support.lifecycle.sites import TABLES, Kill, LifecycleError, Outcome
from support.lifecycle.steps import Step
from support.programs import FLUVIAL
from support.servers import drop_keyspace
from support.settings import configured
from support.view_deployments import ViewDeployment, deployed_views
from support.waiting import until


def spare_registry(step: Step) -> Step:
    """Return the step without a loss of the registry."""
    lost_systems = [system for system in step.variant.split("+") if system != "registry"]
    return replace(step, variant="+".join(lost_systems) or "storage") if step.name == "lose" else step


@contextmanager
def open_real_site(cluster: Settings, folder: Path, run: SequenceRun) -> Iterator["RealSite"]:
    settings = configured(cluster, storage={"url": str(folder / "storage")})
    sql = declare_first(run.sequence).write_sql()
    parallelism = ROUTED_TASKS if "routed" in run.sequence.traits else None
    with deployed_views(settings, folder, sql, parallelism=parallelism) as views:
        yield RealSite(views)


class RealSite:
    """A `Site`. ``program`` is the beginning of its command lines."""

    TRAFFIC_SECONDS = 2.0
    COMMAND_SECONDS = 600

    def __init__(self, views: ViewDeployment) -> None:
        self.settings = views.settings
        self.folder = views.commands.folder
        self.start_time = datetime.now(UTC).replace(microsecond=0)
        self.program: Sequence[str | Path] = [FLUVIAL]
        self._views = views
        self._commands = views.commands
        self._producer = self._create_producer()
        self._traffic = Lock()

    def _create_producer(self) -> Producer:
        options = {"partitioner": "murmur2_random", "enable.idempotence": True, "linger.ms": 0}
        return Producer(librdkafka_config(self.settings.kafka) | options)

    # --- commands

    def note(self, text: str) -> None:
        print(text)

    def run_fluvial(self, arguments: Sequence[str], kill: Kill | None, send_traffic: Callable[[], None]) -> Outcome:
        self.note(f"$ fluvial {' '.join(arguments)}")
        environment = dict(self._commands.environment)
        if kill and kill.failpoints:
            environment["FLUVIAL_FAILPOINTS"] = f"operation.after-step=kill@{kill.failpoints}"
        deadline = time.monotonic() + (kill.seconds if kill and kill.seconds else self.COMMAND_SECONDS)
        with TemporaryFile() as log:
            process = start_process([*self.program, *arguments], environment, self.folder, log)
            try:
                while (seconds_left := deadline - time.monotonic()) > 0 and process.poll() is None:
                    self._accompany(process, send_traffic)
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(min(seconds_left, self.TRAFFIC_SECONDS))
            finally:
                process.kill()
                exit_code = process.wait()
            log.seek(0)
            output = log.read().decode()
        self.note(f"{output}exit code {exit_code}")
        if "Traceback" in output or (exit_code < 0 and not kill):
            raise LifecycleError(f"the command has crashed or hangs:\n{output}")
        return Outcome(None if exit_code < 0 else exit_code, output)

    def _accompany(self, command: Process, send_traffic: Callable[[], None]) -> None:
        with self._traffic:
            send_traffic()

    def overlap(self, first: Callable[[], None], second: Callable[[], None]) -> None:
        with ThreadPoolExecutor(2) as pool:
            for running in [pool.submit(first), pool.submit(second)]:
                running.result()

    # --- records and rows

    def has_topic(self, table: str) -> bool:
        return bool(KafkaAdmin.connect(self.settings.kafka).find_partition_counts([self.settings.kafka.topic(table)]))

    def append(self, table: str, key: bytes, value: bytes) -> None:
        errors = []
        self._producer.produce(
            self.settings.kafka.topic(table), value, key, on_delivery=lambda error, _: errors.append(error)
        )
        self._producer.flush(60)
        assert errors == [None]

    def read_rows(self, view: str) -> list[Row]:
        return list_rows(self._views.read(view))

    @contextmanager
    def watch_keys(self, observe: Callable[[Mapping[str, Sequence[object]]], None]) -> Iterator[None]:
        with watching_keys(self.settings.cassandra, self._views.catalog.views, observe):
            yield

    def wait_for_views(self, find_differences: Callable[[], Iterable[str]]) -> None:
        self._views.catch_up()
        if differences := list(find_differences()):
            raise LifecycleError("; ".join(differences))

    def wait_for_servers(self) -> None:
        """Do nothing: they have no faults."""

    def wait_until_stored(self) -> None:
        """Do nothing: each step ends with a run that stores all records."""

    def expire_events(self) -> None:
        set_horizon(self._views, "orders")
        self._views.catch_up()

    def delete_records(self) -> None:
        catalog = read_deployed_catalog(self.settings, load_applied_catalog(self.settings))
        changing_table = catalog.tables["customers"]
        topics = {catalog.tables["orders"].topic, *catalog.plans(), *(view.result_topic for view in catalog.views)}
        self._views.expire(sorted(topics - {changing_table.topic, changing_table.task_topic}))

    # --- services and servers

    def stop_services(self) -> None:
        """Do nothing: none are running."""

    def start_services(self) -> None:
        """Do nothing: the next command does their work."""

    def restart(self, kinds: Collection[str]) -> None:
        """Do nothing: each step ends with a new process."""

    def count_tasks(self) -> int:
        return read_deployment(self.settings).division.tasks or self._count_partitions("orders")

    def set_parallelism(self, tasks: int) -> None:
        self._commands.environment = {**self._commands.environment, "FLUVIAL_WORKER__PARALLELISM": str(tasks)}

    def add_partitions(self) -> None:
        counts = {table: self._count_partitions(table) + 1 for table in TABLES}
        requests = [NewPartitions(self.settings.kafka.topic(table), count) for table, count in counts.items()]
        admin = admin_client(self.settings.kafka)
        for creation in admin.create_partitions(requests).values():
            creation.result(60)
        until(lambda: all(self._count_partitions(table) == count for table, count in counts.items()), 60)
        self._producer = self._create_producer()

    def _count_partitions(self, table: str) -> int:
        return count_partitions(self.settings.kafka, self.settings.kafka.topic(table))

    def empty(self, systems: Collection[str]) -> None:
        assert "registry" not in systems
        if "storage" in systems:
            self._empty_storage()
        if "kafka" in systems:
            admin = admin_client(self.settings.kafka)
            topics = admin.list_topics(timeout=60).topics
            delete_topics(admin, [topic for topic in topics if topic.startswith(self.settings.kafka.topic_prefix)])
            self._producer = self._create_producer()
        if "cassandra" in systems:
            drop_keyspace(self.settings.cassandra, self.settings.cassandra.keyspace)

    def _empty_storage(self) -> None:
        shutil.rmtree(self.settings.storage.url)
