"""Deployments of fluvial with topics, groups and a keyspace of their own, which are run through the command line."""

import uuid
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path

import load
import processes
from bench import Bench, change_settings
from releases import THIS_RELEASE, Release

from fluvial.base.cassandra import connected
from fluvial.settings import KafkaSettings, Settings
from fluvial.stream_apps.declare.shipped import APPLICATIONS

DROP_SECONDS = 120


@dataclass(frozen=True, slots=True)
class Deployment:
    """The settings of a deployment, the release that runs its commands, and the file that they log to."""

    settings: Settings
    release: Release
    log: Path

    def run(self, *arguments: str, exit_code: int = 0) -> processes.Usage:
        """Run a command of fluvial to its end.

        Raises:
            MeasuredFailedError: it failed.
        """
        return processes.measure(self.command(*arguments), self.log, self.release.environment(self.settings), exit_code)

    def start(self, *arguments: str) -> AbstractContextManager[processes.Service]:
        """Run a command of fluvial during a ``with`` block."""
        return processes.serve(self.command(*arguments), self.log, self.release.environment(self.settings))

    def command(self, *arguments: str) -> list[str]:
        """Return the command line of a command of fluvial."""
        return [*self.release.fluvial, *arguments]


@contextmanager
def new_deployment(
    bench: Bench, name: str, *, kept_inputs: Mapping[str, int] | None = None, **sections: dict[str, object]
) -> Iterator[Deployment]:
    """Yield a deployment after `fluvial init`, and delete it afterwards. ``sections`` change its settings.

    ``kept_inputs`` are topics and their numbers of records. Those that have that many stay for the next deployment of this name.
    """
    run_id, prefix = uuid.uuid4().hex[:8], f"bench.{name}."
    sections["kafka"] = sections.get("kafka", {}) | {"topic_prefix": prefix, "id_prefix": f"{prefix}{run_id}."}
    sections["cassandra"] = {"keyspace": f"bench_{run_id}"}
    servers = bench.servers()
    settings = change_settings(servers, sections)
    # Commands add the prefix when they load the settings. This process must find the same checkpoints and commits.
    settings = change_settings(settings, {"worker": {"group": settings.kafka.id(settings.worker.group)}})
    settings = change_settings(settings, {"sink": {"group": settings.kafka.id(settings.sink.group)}})
    deployment = Deployment(settings, bench.release, bench.log(f"{name}-{run_id}"))
    _delete_topics(settings.kafka, kept_inputs or {})  # of a run that was killed
    try:
        deployment.run("init")
        yield deployment
    finally:
        empty_servers(settings, kept_inputs or {})


def empty_servers(settings: Settings, kept_inputs: Mapping[str, int]) -> None:
    """Delete the topics and the keyspace of a deployment."""
    _delete_topics(settings.kafka, kept_inputs)
    with connected(settings.cassandra, "write") as session:
        session.execute(f"DROP KEYSPACE IF EXISTS {settings.cassandra.keyspace}", timeout=DROP_SECONDS)


def _delete_topics(kafka: KafkaSettings, kept_inputs: Mapping[str, int]) -> None:
    counts = {kafka.topic(name): count for name, count in kept_inputs.items()}
    # Views add their marks.
    complete_topics = [topic for topic, count in counts.items() if load.records_in(kafka, topic) >= count]
    load.delete_topics(kafka, kafka.topic_prefix, except_for=complete_topics)


def sensor_deployment(
    bench: Bench, name: str, *, kept_inputs: Mapping[str, int] | None = None, **sections: dict[str, object]
) -> AbstractContextManager[Deployment]:
    """Like `new_deployment`, with only the shipped results of sensors."""
    worker: dict[str, object] = {"shipped": "iot"}
    if bench.release != THIS_RELEASE:
        # Release 0.6 has no applications to choose from. Its results have other schemas, which the registry keeps.
        worker = {"pipelines": ",".join(APPLICATIONS["iot"])}
        name += "-other"
    return new_deployment(bench, name, kept_inputs=kept_inputs, worker=worker, **sections)


def compile_kernels(bench: Bench, deployment: Deployment, application: str) -> None:
    """Compile the code of a deployment, so that no measured run does. ``application`` names what it declares."""
    if (deployment.release, application) not in bench.compiled:
        deployment.run("compile")
        bench.compiled.add((deployment.release, application))
