"""What is known of keys whose events are in several partitions: the problem, its cause and the remedy."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.formats.durations import SECOND_MS
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.deployment.ledger.partitioners import explain_placement

# The number of keys from which the partitioner is guessed.
EXAMINED_KEYS = 200


@dataclass(frozen=True, slots=True)
class SplitPipeline:
    """The keys of a pipeline that have events in several partitions.

    Attributes:
        pipeline: its name.
        keys: their number.
        examples: the partitions of some values of the record key's field.
        begin_ms: the first event time that a replay must include.
        end_ms: the event time after the last one.
        is_repairable: False for latest events, which no replay can correct.
    """

    pipeline: str
    keys: int
    examples: Mapping[bytes, Sequence[int]]
    begin_ms: int
    end_ms: int
    is_repairable: bool = True

    @property
    def command(self) -> str:
        """The command that corrects its rows."""
        begin, end = self.begin_ms // SECOND_MS * SECOND_MS, -(-self.end_ms // SECOND_MS) * SECOND_MS
        return f"fluvial replay {self.pipeline} --across-partitions --from {iso_from_ms(begin)} --to {iso_from_ms(end)}"


@dataclass(frozen=True, slots=True)
class SplitTopic:
    """A topic with split keys whose rows no replay has corrected.

    Attributes:
        topic: its name.
        key_field: the field that should be the record key.
        partitions: its number of partitions.
        pipelines: those with split keys.
        without_key: the number of misplaced events that have no record key.
        with_other_key: the number of those with another record key than ``key_field``.
        with_right_key: the number of the remaining ones; None if workers have not counted them.
    """

    topic: str
    key_field: str
    partitions: int
    pipelines: tuple[SplitPipeline, ...]
    without_key: int = 0
    with_other_key: int = 0
    with_right_key: int | None = None

    @property
    def problem(self) -> str:
        """What is wrong."""
        most = max(self.pipelines, key=lambda split: split.keys)
        key, partitions = next(iter(most.examples.items()))
        return (
            f"{self.topic} has keys with events in several partitions, so rows of "
            f"{', '.join(split.pipeline for split in self.pipelines)} may lack events: {most.keys:,} in {most.pipeline}, such as "
            f"{self.key_field} {key.decode(errors='replace')!r} in partitions {' and '.join(map(str, partitions))}"
        )

    @property
    def cause(self) -> str:
        """What the producers have done."""
        causes = []
        if self.without_key:
            causes.append(f"{self.without_key:,} misplaced events have no record key")
        if self.with_other_key:
            causes.append(f"{self.with_other_key:,} misplaced events have another record key than {self.key_field}")
        if self.with_right_key != 0:
            examples = {key: partitions for split in self.pipelines for key, partitions in split.examples.items()}
            placed = [(key, partition) for key, partitions in examples.items() for partition in partitions]
            if partitioner := explain_placement(placed, self.partitions):
                causes.append(f"events were placed by {partitioner}")
            elif self.with_right_key is None:
                causes.append("a producer uses no record key, another one, or an unknown partitioner")
            else:
                causes.append("a producer uses another partitioner than murmur2, or chooses partitions itself")
        return "; ".join(causes)

    @property
    def remedy(self) -> str:
        """What the operator should do."""
        commands = ", ".join(f"`{split.command}`" for split in self.pipelines if split.is_repairable)
        latest = ", ".join(split.pipeline for split in self.pipelines if not split.is_repairable)
        steps = f", wait until the windows have closed, then run {commands}" if commands else ""
        if latest:
            steps += f". To correct {latest}, run `fluvial apply --rebuild …` after retention has deleted the misplaced events"
        return (
            f"let all producers use {self.key_field} as the record key and partitioner=murmur2_random (the default of Java "
            f"clients){steps}. If you cannot change the producers, declare "
            "the Topic with key=None and run `fluvial apply`: workers then repartition its events"
        )
