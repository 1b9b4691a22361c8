"""Finds gaps, and decides where a reader resumes after one.

Retention may delete records before they are read, and a topic may be truncated or recreated. The app then stops, until a user
accepts the gap with the option ``--from-available``. Each value of that option is called a "choice" here.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from fluvial.base.formats.parsing.timestamps import readable_utc
from fluvial.base.transport.reading import open_log_reader
from fluvial.errors import SettingsError, TransportError
from fluvial.settings import KafkaSettings

if TYPE_CHECKING:
    from faust.types import TP  # slow to import, and readers of tables do without

ALL = "all"
# The advice in errors. A service only sees its own gaps, and stops at the first, whereas `fluvial plan` lists them all.
GAP_HINT = "run `fluvial plan`, which names all that is missing, and then `fluvial apply`"
_CHOICE = re.compile(r"(?P<topic>[a-zA-Z0-9._-]+):(?P<partition>\d+)(?:@(?P<offset>\d+))?")

# The time limit for reading from a log only to complete an error message.
LOOKUP_SECONDS = 10.0

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class StartPosition:
    """Where to start reading: at ``offset``, or the first later one that exists. The log must still have ``required``."""

    offset: int
    required: int


@dataclass(frozen=True, slots=True)
class Gap:
    """The reader of a partition needs offset ``wanted`` next, but the log only has ``first`` ≤ offset < ``end``.

    ``first_ms`` is the timestamp (epoch ms) of the first remaining record, None if it is unknown or there is none.
    """

    topic: str
    partition: int
    wanted: int
    first: int
    end: int
    first_ms: int | None = None

    @property
    def lost(self) -> int:
        """The number of offsets that were deleted unread; 0 if the log ends before ``wanted``."""
        return max(self.first - self.wanted, 0)

    @property
    def choice(self) -> str:
        """The argument of ``--from-available`` that accepts this gap only."""
        return f"{self.topic}:{self.partition}@{self.wanted}"

    def __str__(self) -> str:
        """Return the error message."""
        there = f"has the offsets {self.first} to {self.end - 1}" if self.end > self.first else "is empty"
        where = f"cannot read {self.topic}[{self.partition}] from offset {self.wanted}: the log {there}"
        if not self.lost:
            return f"{where}; it was truncated, or the topic was recreated"
        left = "" if self.first_ms is None else f"; the first remaining record is from {readable_utc(self.first_ms)}"
        return f"{where}; {self.lost} offsets were deleted unread{left}"


class AcceptedGaps:
    """The accepted gaps: one per partition, so that a later gap is not accepted unnoticed."""

    def __init__(self, choices: Iterable[str] = ()) -> None:
        """Parse ``TOPIC:PARTITION``, ``TOPIC:PARTITION@OFFSET`` (only for this missing offset) or ``all``.

        Raises:
            SettingsError: a choice has another form.
        """
        self._all = False
        self._chosen: dict[tuple[str, int], int | None] = {}
        self._spent: set[tuple[str, int]] = set()
        for choice in choices:
            parsed_choice = _CHOICE.fullmatch(choice)
            if choice == ALL:
                self._all = True
            elif parsed_choice:
                offset = parsed_choice["offset"]
                self._chosen[parsed_choice["topic"], int(parsed_choice["partition"])] = int(offset) if offset else None
            else:
                raise SettingsError(
                    f"--from-available {choice} is not a partition", hint="write for example iot.readings:3, or all"
                )

    def accepts(self, gap: Gap) -> bool:
        """Return whether to continue at the first remaining record; each choice is valid once."""
        place = (gap.topic, gap.partition)
        if place in self._spent:
            return False
        chosen = self._all or (place in self._chosen and self._chosen[place] in (None, gap.wanted))
        if chosen:
            self._spent.add(place)
        return chosen

    def settle(self, topic: str, partition: int) -> None:
        """Record that a partition has started without a gap: the choices do not cover later gaps."""
        self._spent.add((topic, partition))


@dataclass(frozen=True, slots=True)
class GapPolicy:
    """How an app handles gaps.

    Attributes:
        accepted: the gaps that the operator has accepted.
        on_skipped: is awaited for each accepted gap, before anything after it is read.
        hint: returns the advice in the error about gaps that are not accepted.
        rereads: whether a log that ends before the wanted offset can be accepted too, and is then read from its start. That suits
            an app in which processing a record again changes nothing.
        needs_whole_log: says of a topic whether a group without committed offsets has a gap if any record was deleted.
        readers: returns the tables and views that need the records of a gap.
        can_skip: says whether these readers could do without the records. If not, the gap cannot be accepted.
        is_settled: says whether `fluvial apply` has already dealt with a gap, which then needs no acceptance.
    """

    accepted: AcceptedGaps = field(default_factory=AcceptedGaps)
    on_skipped: Callable[[Gap], Awaitable[None]] | None = None
    hint: Callable[[Sequence[Gap]], str] | None = None
    rereads: bool = False
    needs_whole_log: Callable[[str], bool] = lambda topic: False
    readers: Callable[[Gap], Iterable[str]] = lambda gap: ()
    can_skip: Callable[[Gap], bool] = lambda gap: True
    is_settled: Callable[[Gap], bool] = lambda gap: False

    def accepts(self, gap: Gap) -> bool:
        """Return whether the gap has been accepted."""
        return (bool(gap.lost) or self.rereads) and self.can_skip(gap) and self.accepted.accepts(gap)

    def error(self, gaps: Sequence[Gap]) -> "MissingOffsetsError":
        """Return the error that stops the app."""
        hint = self.hint(gaps) if self.hint else "accept the gap with batch_app(gaps=GapPolicy(…))"
        return MissingOffsetsError(gaps, hint, sorted({name for gap in gaps for name in self.readers(gap)}))


class MissingOffsetsError(TransportError):
    """The log lacks records that are to be read next: ``gaps``. If it names ``readers``, only these need them."""

    def __init__(self, gaps: Sequence[Gap], hint: str, readers: Sequence[str] = (), problem: str = "") -> None:
        self.problem = problem or "; ".join(map(str, gaps))
        subject = f"{', '.join(readers)} cannot continue: " if readers else ""
        super().__init__(subject + self.problem, hint=hint)
        self.gaps = tuple(gaps)
        self.readers = tuple(readers)


async def start_offsets(
    requested: "Mapping[TP, int | StartPosition | None]",
    bounds: "Mapping[TP, tuple[int, int]]",
    policy: GapPolicy,
    kafka: KafkaSettings,
) -> "dict[TP, int]":
    """Return the offset at which to start reading each partition.

    ``requested`` has None for a partition that is read from its first record. ``bounds`` has the first offset and the end of
    each.

    Raises:
        MissingOffsetsError: required records are missing, and the gap has not been accepted.
    """
    positions: dict[TP, int] = {}
    gone: list[Gap] = []
    for tp, at in requested.items():
        first, end = bounds[tp]
        start = (
            StartPosition(first, 0 if policy.needs_whole_log(tp.topic) else first)
            if at is None
            else at
            if isinstance(at, StartPosition)
            else StartPosition(at, at)
        )
        positions[tp] = max(start.offset, first)
        gap = Gap(tp.topic, tp.partition, start.required, first, end)
        if first <= start.required <= end:
            policy.accepted.settle(tp.topic, tp.partition)
        elif gap.lost and policy.is_settled(gap):
            policy.accepted.settle(tp.topic, tp.partition)
            log.info("Continuing at offset %d, as applied: %s", first, gap)
        elif policy.accepts(gap):
            log.error("Continuing at offset %d, as requested: %s", first, gap)
            if not gap.lost:
                positions[tp] = first
            if policy.on_skipped is not None:
                await policy.on_skipped(gap)
        elif gap.lost:
            gone.append(gap)
        # Otherwise the fetch decides: the broker's response is more reliable than an end, which may lag after a failover.
    if gone:
        raise await missing_offsets_error(gone, policy, kafka)
    return positions


def report_new_group(group: str, begins: "Mapping[TP, int]", policy: GapPolicy) -> None:
    """Warn about partitions that a group reads for the first time and whose first records were deleted.

    ``begins`` has their first remaining offsets. A group that is really new may not need the deleted records. But the group may
    also have lost its committed offsets: they were deleted, or Kafka has let them expire although each commit requests a long
    retention.
    """
    for topic in sorted({tp.topic for tp in begins if not policy.needs_whole_log(tp.topic)}):
        where = ", ".join(f"{tp.partition} (offset {at})" for tp, at in sorted(begins.items()) if tp.topic == topic)
        log.warning(
            "Group %s has no committed offsets for %s: it starts at the first remaining records in partitions %s. "
            "If it has run before, it may have missed deleted records",
            group, topic, where,
        )  # fmt: skip


async def missing_offsets_error(gaps: Sequence[Gap], policy: GapPolicy, kafka: KafkaSettings) -> MissingOffsetsError:
    """Return the error for these gaps, with the time of the first remaining record."""
    # Reading an empty log would only wait.
    timed = [replace(g, first_ms=await _first_ms(g, kafka)) if g.lost and g.first < g.end else g for g in gaps]
    return policy.error(timed)


async def _first_ms(gap: Gap, kafka: KafkaSettings) -> int | None:
    """Return the timestamp of the first remaining record; None if it is not available soon."""
    place = (gap.topic, gap.partition)
    try:
        async with asyncio.timeout(LOOKUP_SECONDS), open_log_reader(kafka, {gap.topic}) as reader:
            reader.start({place: gap.first})
            while True:
                for batch in await reader.fetch(1.0):
                    columns = await asyncio.to_thread(batch.columns)
                    if len(columns):
                        return int(columns.timestamp[0])
                    if batch.next_offset >= gap.end:
                        return None
    except Exception as e:  # noqa: BLE001 — only completes another error's text
        log.warning("cannot read the first remaining record of %s[%d]: %r", *place, e)
        return None
