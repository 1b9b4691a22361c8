"""Recomputing the pipelines of a source topic from its log with the oracle."""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fluvial.base.diagnostics.progress import ProgressMeter
from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.errors import AuditError
from fluvial.operations.audit.log import AuditReader
from fluvial.operations.audit.options import AuditSelection, WindowStarts
from fluvial.operations.audit.plain_reading import (
    RegistryUnreachableError,
    parse,
)
from fluvial.pipelines.oracle.from_kafka import decode_message
from fluvial.pipelines.oracle.recompute import Recompute, Sample, Values, every_key
from fluvial.pipelines.plan.planned import PlannedPipeline

REPORT_RECORDS = 256


@dataclass(frozen=True, slots=True)
class Recomputed:
    """The recomputed rows of a pipeline, by partition, for all keys or a sample.

    If the log of a partition no longer has its beginning, ``whole_from`` is the window start (epoch ms) from which all
    events are certainly available. ``erased`` are keys of erased events, whose rows may be deleted.
    """

    pipeline: PlannedPipeline
    parts: tuple[Recompute, ...]
    sample: Sample | None
    whole_from: Mapping[int, int]
    erased: frozenset[Values] = frozenset()


@dataclass(slots=True)
class SourceRecompute:
    """Recomputes several pipelines of one topic together, so that every record is read and decoded once.

    ``replayed`` has, by pipeline, the time ranges whose late events count. ``erased`` gets, by pipeline, the keys of
    erased events. ``repaired`` has pipeline and partition wherever repairs may have written rows.
    """

    topic: str
    schema: Mapping[str, Any]
    pipelines: Sequence[PlannedPipeline]
    upstream_partitions: int
    max_ahead_ms: int
    deployment: DeploymentRecord
    selection: AuditSelection
    replayed: Mapping[str, Sequence[WindowStarts]] = field(default_factory=dict)
    repaired: Collection[tuple[str, int]] = ()
    samples: dict[str, Sample] = field(default_factory=dict)
    parts: dict[str, list[Recompute]] = field(default_factory=dict)
    first_ms: dict[int, int] = field(default_factory=dict)
    erased: dict[str, set[Values]] = field(default_factory=lambda: defaultdict(set))
    # By partition and pipeline, from the ledger.
    identified_from: Mapping[tuple[int, str], int] = field(default_factory=dict)
    forgets_from: Mapping[tuple[int, str], int] = field(default_factory=dict)
    forgets_until: Mapping[tuple[int, str], int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Create the samples; partitions are added by `read`."""
        for p in self.pipelines:
            self.parts[p.name] = []
            if self.selection.sample is not None:
                self.samples[p.name] = Sample(self.selection.sample, self.selection.seed, self._forgetter(p.name))

    def read(self, log: AuditReader, partition: int, begin: int, covered: int, meter: ProgressMeter) -> None:
        """Process a partition's records from ``begin`` up to ``covered``.

        Raises:
            AuditError, TransportError: Kafka or the registry does not answer.
        """
        reader = parse(self.schema)
        parts = [self._part(p, partition) for p in self.pipelines]
        n = 0
        erased = frozenset(log.erased.get((self.topic, partition), np.zeros(0)).tolist())
        try:
            for message in log.messages(self.topic, partition, begin, covered):
                record = decode_message(message, log.schemas, reader)
                if record.offset in erased and record.event is not None:
                    for p in self.pipelines:
                        self.erased[p.name].add(tuple(record.event.get(name) for name in p.key))
                if not n and begin:
                    self.first_ms[partition] = record.timestamp
                for part in parts:
                    part.handle(record)
                n += 1
                if not n % REPORT_RECORDS:
                    meter.add(REPORT_RECORDS)
        except RegistryUnreachableError as e:
            raise AuditError(str(e), hint="check the registry with `fluvial status`") from None
        meter.add(n % REPORT_RECORDS)

    def recomputed(self) -> list[Recomputed]:
        """Return the result of each pipeline."""
        return [
            Recomputed(
                p,
                tuple(self.parts[p.name]),
                self.samples.get(p.name),
                self._whole_from(p),
                frozenset(self.erased[p.name]),
            )
            for p in self.pipelines
        ]

    def _whole_from(self, p: PlannedPipeline) -> dict[int, int]:
        # Deleted events are at most max_ahead_ms later than the first remaining record. Windows that contained them, or
        # that they closed, are excluded.
        size = p.window.length_ms
        return {partition: ms + self.max_ahead_ms + 2 * size for partition, ms in self.first_ms.items()}

    def _part(self, p: PlannedPipeline, partition: int) -> Recompute:
        part = Recompute(
            p,
            partition=partition,
            upstream_partitions=self.upstream_partitions,
            max_ahead_ms=self.max_ahead_ms,
            generation=self.deployment.generation(p.name),
            wants=self.samples[p.name].admits if p.name in self.samples else every_key,
            span=self.selection.span,
            replayed=self.replayed.get(p.name, ()),
            has_repairs=(p.name, partition) in self.repaired,
        )
        part.identified_from = self.identified_from.get((partition, p.name), 0)
        part.forgets_from = self.forgets_from.get((partition, p.name), 0)
        part.forgets_until = self.forgets_until.get((partition, p.name), 0)
        self.parts[p.name].append(part)
        return part

    def _forgetter(self, name: str) -> Callable[[Values], None]:
        def forget(values: Values) -> None:
            for part in self.parts[name]:
                part.forget(values)

        return forget
