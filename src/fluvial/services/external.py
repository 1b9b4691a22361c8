"""Runs the copiers of external topics: as the process ``fluvial copier``, and as a part of ``fluvial run``."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from fluvial.base.diagnostics.metrics import MetricFamily
from fluvial.base.diagnostics.progress import ProgressUpdate, ReportProgress
from fluvial.base.formats.avro.schema import DatumWriter, load_schema
from fluvial.base.transport.gaps import AcceptedGaps
from fluvial.base.transport.registry import Registry, open_registry
from fluvial.deployment.changes.services import watch_deployment
from fluvial.deployment.monitoring.health import monitored
from fluvial.errors import PipelineError
from fluvial.producers.external.tasks import cancel_all, first_of
from fluvial.services.lifecycle import stop_on_signal
from fluvial.services.memory import reuse_batch_memory
from fluvial.settings import Settings
from fluvial.stream_apps.plan.applied_loading import adopt_applied
from fluvial.stream_apps.plan.copy_names import letter_topic
from fluvial.stream_apps.plan.graph import DEAD_LETTER, Catalog

if TYPE_CHECKING:
    from fluvial.producers.external.copier import Copier

# Copiers are slow to import, so the functions below import them only if there are external topics.


class Copiers:
    """A copier for each external topic of the configured tables; there may be none."""

    def __init__(self, copiers: Sequence["Copier"]) -> None:
        self._copiers = copiers
        self._tasks: list[asyncio.Task[None]] = []

    def not_ready_reason(self) -> str | None:
        """Return why a copier is not ready, or None."""
        return "; ".join(filter(None, (copier.not_ready_reason() for copier in self._copiers))) or None

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metrics."""
        if self._copiers:
            from fluvial.producers.external.progress import copier_metrics

            active = {copier.topic: progress for copier in self._copiers if (progress := copier.progress) is not None}
            yield from copier_metrics([copier.counts for copier in self._copiers], active)
            yield from (copier.limit.describe_pause() for copier in self._copiers)

    async def run(self) -> None:
        """Copy until cancelled.

        Raises:
            FluvialError: a copier cannot continue.
        """
        self._tasks = [asyncio.create_task(copier.run()) for copier in self._copiers]
        if not self._tasks:
            await asyncio.Event().wait()
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        done.pop().result()

    async def catch_up(self, report: ReportProgress) -> None:
        """Copy the records that the sources have now, and announce that the copies are complete up to this time.

        Raises:
            FluvialError: a copier cannot continue.
        """

        def report_remaining(source: str, remaining: int) -> None:
            report(
                ProgressUpdate(
                    source,
                    f"{remaining:,} records to copy" if remaining else "ready: copied",
                    is_finished=not remaining,
                )
            )

        self._tasks = [asyncio.create_task(c.catch_up(partial(report_remaining, c.source))) for c in self._copiers]
        if self._tasks:
            done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                task.result()

    async def close(self) -> None:
        """Stop the copiers, and wait until they have ended their transactions and left their groups."""
        await cancel_all(self._tasks)


@asynccontextmanager
async def open_copiers(
    settings: Settings, catalog: Catalog, from_available: AcceptedGaps | None = None
) -> AsyncIterator[Copiers]:
    """Provide the copiers during a block, and stop them afterwards.

    ``from_available`` names the gaps in the sources (records that Kafka has deleted unread) that the user allows to be skipped.

    Raises:
        FluvialError: a declaration cannot work, or a topic or schema is missing.
    """
    topics = catalog.external_topics(settings.worker.pipelines)
    if not topics:
        yield Copiers(())
        return
    from fluvial.deployment.provision.key_fingerprints import claim_pseudonym_keys
    from fluvial.producers.external.conversion import new_converter
    from fluvial.producers.external.copier import Copier

    claim_pseudonym_keys(settings, [topic.name for topic in topics])
    with open_registry(settings.registry) as registry:
        parts = []
        for topic in topics:
            converter = new_converter(settings, catalog, registry, topic)
            letter_writer = new_letter_writer(registry, topic.name)
            parts.append(Copier(settings, converter, letter_writer, from_available or AcceptedGaps()))
            parts[-1].check_topics()
        copiers = Copiers(parts)
        try:
            yield copiers
        finally:
            await copiers.close()


def new_letter_writer(registry: Registry, topic: str) -> DatumWriter:
    """Return the encoder of dead letters for source records that cannot be converted. ``topic`` is the copy.

    Raises:
        SchemaError: their schema is not registered.
    """
    schema = load_schema(DEAD_LETTER)
    return DatumWriter(schema, registry.schema_id(f"{letter_topic(topic)}-value", schema))


async def wait_for_changed_copy(settings: Settings, catalog: Catalog) -> str:
    """Return the reason for a restart, as soon as `fluvial apply` has added or removed a copy, or may have changed one."""

    def describe_copies(declared: Catalog) -> list[object]:
        return [
            (topic, declared.schema_of(topic.name)) for topic in declared.external_topics(settings.worker.pipelines)
        ]

    first = None
    async with aclosing(watch_deployment(settings)) as revisions:
        while True:
            deployment, applied = await anext(revisions)
            first = first or deployment
            catalog, previous = await asyncio.to_thread(adopt_applied, settings, catalog, applied), catalog
            if not deployment.can_reload_from(first) or describe_copies(catalog) != describe_copies(previous):
                return "the copies of external topics have changed"


async def run_copier(settings: Settings, catalog: Catalog, from_available: AcceptedGaps | None = None) -> None:
    """Copy the external topics until SIGINT or SIGTERM.

    Raises:
        FluvialError: there are none, or a copier could not start or has failed.
    """
    if not catalog.external_topics(settings.worker.pipelines):
        raise PipelineError(
            "no table reads an external topic",
            hint="no copier is needed; to declare one, see docs/ingest.md#read-an-existing-kafka-topic",
        )
    reuse_batch_memory()
    with stop_on_signal() as stop:
        async with (
            open_copiers(settings, catalog, from_available) as copiers,
            monitored(settings.watch, "copier", copiers.not_ready_reason, copiers.collect),
        ):
            await first_of(copiers.run(), stop.wait())
