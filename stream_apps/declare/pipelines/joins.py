"""`Join`: the declaration of a join of two topics within a time range, as the source of a pipeline."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.durations import Duration, convert_durations, format_duration
from fluvial.base.formats.parsing.arguments import CheckedArguments
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.topics import Names, Topic, field_names


@dataclass(frozen=True, slots=True)
class Join(metaclass=CheckedArguments):
    """Two topics as the source of a pipeline: one event for each event of ``left``.

    It has the fields of the left event, ``matched``, ``matches``, and the fields of the first matching right event with the
    prefix ``right_``. A right event matches if it has the same ``on`` fields, and its time is from ``before`` earlier than
    the left event's time through ``within`` later. Further matches only count in ``matches``.

    Attributes:
        left: the topic whose events are joined.
        right: the topic in which their matches are looked for.
        on: one or more fields of both, or a dict from fields of ``left`` to fields of ``right``. Kept as pairs of names.
        within: how much later than the left event a match may be. Kept as milliseconds.
        before: how much earlier it may be, for example because the clocks or their precisions differ.
    """

    left: Topic
    right: Topic
    on: tuple[tuple[str, str], ...]
    within: int
    before: int = 0

    if TYPE_CHECKING:

        def __init__(
            self,
            left: Topic,
            right: Topic,
            on: Names | Mapping[str, str] | Sequence[tuple[str, str]],
            within: Duration,
            before: Duration = 0,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        for name, side in (("left", self.left), ("right", self.right)):
            if not isinstance(side, Topic):
                raise PipelineError(
                    f"Join: {name} is a {type(side).__name__}, not a Topic",
                    hint="join two topics of events; to add the fields of a table, use Lookup and join=",
                )
        if self.left.name == self.right.name:
            raise PipelineError(
                f"Join: both sides are {self.left.name}, so each event would match itself",
                hint="publish the two kinds of events to two topics; External(where=…) can divide another system's topic",
            )
        object.__setattr__(self, "on", _pairs_of(self.on, self.name))
        convert_durations(self, "within", "before")
        for name, duration_ms in (("within", self.within), ("before", self.before)):
            if duration_ms < 0:
                raise PipelineError(
                    f"{self.name}: {name} is {format_duration(duration_ms)}",
                    hint="use no negative duration: within reaches into the future, and before into the past",
                )

    @property
    def name(self) -> str:
        """What messages call it."""
        return f"the join of {self.left.name} and {self.right.name}"


def _pairs_of(on: Any, what: str) -> tuple[tuple[str, str], ...]:
    if isinstance(on, Mapping):
        on = list(on.items())
    is_pairs = isinstance(on, list | tuple) and all(isinstance(pair, tuple) and len(pair) == 2 for pair in on)
    left, right = ([pair[side] for pair in on] if is_pairs else on for side in (0, 1))
    pairs = tuple(zip(field_names(left, f"{what}: on"), field_names(right, f"{what}: on"), strict=True))
    if not pairs:
        raise PipelineError(f"{what}: on is empty", hint='name the fields that must be equal, such as on="order_id"')
    return pairs
