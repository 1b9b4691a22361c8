"""Accumulators: the states of a pipeline's aggregates, and the kernels that apply a `tape` to them."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.hashing import Interner
from fluvial.base.formats.columnar.records import I64, Column, Mask
from fluvial.pipelines.aggregates import Aggregate, Count, OrderedAggregate, Top
from fluvial.pipelines.aggregates.base import SketchAggregate
from fluvial.pipelines.aggregates.named import NamedAggregates
from fluvial.pipelines.engine.accumulators.base import Accumulator, Context, Extent, Inputs, state_key
from fluvial.pipelines.engine.accumulators.ordered import OrderedAccumulator
from fluvial.pipelines.engine.accumulators.plain import PlainAccumulator
from fluvial.pipelines.engine.accumulators.rankings import RankingAccumulator
from fluvial.pipelines.engine.accumulators.sketches import SketchAccumulator
from fluvial.pipelines.engine.tape import Tape
from fluvial.stream_apps.checkpoints.snapshots import SnapshotBuffer, State, part_of, with_prefix
from fluvial.stream_apps.declare.windows import Window

# So many texts that no state has any more are always tolerated.
UNUSED_TEXTS = 4_096
_COUNT_OF_EVENTS = Count()


class Accumulators:
    """All accumulators of one pipeline and partition. In checkpoints, each has the least name of its aggregates."""

    def __init__(
        self, aggregates: NamedAggregates, *, pipeline: str, overlap_ms: int, exported: Iterable[str] = ()
    ) -> None:
        self.context = Context(pipeline, aggregates.filter_of_function(), overlap_ms, frozenset(exported))
        self.context.texts.ids([repeat_text("", 1)])
        self._most_texts = UNUSED_TEXTS
        self._order = [column for name, aggregate in aggregates.items() for column in aggregate.column_names(name)]
        # The main loop counts the events of a window anyway.
        self._counts = [name for name, aggregate in aggregates.items() if aggregate == _COUNT_OF_EVENTS]
        groups: dict[Any, dict[str, Aggregate]] = {}
        for name in sorted(aggregates.keys() - self._counts):
            aggregate = aggregates[name]
            # Whether two filters are one function object is not part of a fingerprint, so it must not shape checkpoints.
            is_alone = isinstance(aggregate, Top) or aggregate.where is not None
            groups.setdefault(name if is_alone else state_key(aggregate), {})[name] = aggregate
        self.by_name = {min(group): _new_accumulator(group, self.context) for group in groups.values()}
        self.ordered = [one for one in self.by_name.values() if isinstance(one, OrderedAccumulator)]

    def read(self, columns: Mapping[str, Column], is_event: Mask) -> list[Inputs]:
        """Return the inputs of each accumulator from the fields of a batch."""
        return [accumulator.read(columns, is_event) for accumulator in self.by_name.values()]

    def no_inputs(self) -> list[Inputs]:
        """Return the inputs of a batch without events."""
        return [accumulator.no_inputs() for accumulator in self.by_name.values()]

    def run(self, tape: Tape, inputs: Sequence[Inputs]) -> dict[str, Column]:
        """Apply the steps of a tape, and return the aggregates of its rows.

        Raises:
            PipelineError: a method of an aggregate cannot be compiled, or has raised an exception.
        """
        columns: dict[str, Column] = {name: longs(tape.rows["count"].copy()) for name in self._counts}
        for accumulator, own_inputs in zip(self.by_name.values(), inputs, strict=True):
            columns |= accumulator.run(tape, own_inputs)
        return {name: columns[name] for name in self._order} | columns

    def settle(self, keys: I64, window: Window, partition_time: int, disorder_ms: int) -> None:
        """Let ordered aggregates drop old readings of some keys, after a batch: see `ordered`."""
        for accumulator in self.by_name.values():
            accumulator.settle(keys, window, partition_time, disorder_ms)

    def word_types(self) -> dict[str, type]:
        """Return the names and types of the inputs as words: see `as_words`."""
        types: dict[str, type] = {}
        for name, accumulator in self.by_name.items():
            types |= with_prefix(name, {"valid": bool, **accumulator.input_types()})
        return types

    def as_words(self, inputs: Sequence[Inputs], count: int) -> I64:
        """Return the inputs of ``count`` events as int64[inputs, events], in which they can be kept for later."""
        rows = [row for own in inputs for row in (own.valid, *(values.view(np.int64) for values in own.values))]
        return np.array(rows, np.int64).reshape(len(rows), count)

    def from_words(self, words: I64) -> list[Inputs]:
        """Return the inputs that `as_words` has converted."""
        rows, inputs = iter(words), []
        for accumulator in self.by_name.values():
            valid, types = next(rows) != 0, accumulator.input_types().values()
            inputs.append(Inputs(valid, tuple(next(rows).view(np.float64 if t is float else np.int64) for t in types)))
        return inputs

    def forget_unused_texts(self, kept_words: I64 | None = None) -> None:
        """Renumber the texts if many may be unused. ``kept_words`` int64[events, inputs] are inputs that are kept."""
        if self.context.texts.count <= self._most_texts:
            return
        kept_ids = []
        if kept_words is not None:
            kept_ids = [kept_words[:, at] for at, kind in enumerate(self.word_types().values()) if kind is str]
        all_ids = np.concatenate([[0], *kept_ids, *(ids for one in self.by_name.values() for ids in one.text_ids())])
        used, texts = np.unique(all_ids), Interner()
        new_ids = np.zeros(self.context.texts.count, np.int64)
        new_ids[used] = texts.ids([self.context.texts.column(0, used)])
        for accumulator in self.by_name.values():
            accumulator.renumber_texts(new_ids)
        for ids in kept_ids:
            ids[:] = new_ids[ids]
        self.context.texts = texts
        # The work is proportional to the number of ids, so it is repeated only after as many new texts.
        self._most_texts = UNUSED_TEXTS + len(used) + len(all_ids)

    def state(self, buffer: SnapshotBuffer, extent: Extent) -> State:
        """Return a copy of the state."""
        state: State = with_prefix("texts", self.context.texts.state())
        for name, accumulator in self.by_name.items():
            state |= with_prefix(f"aggregates.{name}", accumulator.state(buffer, extent))
        return state

    def state_bytes(self, extent: Extent) -> int:
        """Return the approximate size of `state`; may be called while a tape is applied."""
        return sum(accumulator.state_bytes(extent) for accumulator in self.by_name.values())

    def restore(self, state: Mapping[str, NDArray[Any]]) -> None:
        """Restore the arrays that `state` returned."""
        self.context.texts.restore(part_of("texts", state))
        for name, accumulator in self.by_name.items():
            accumulator.restore(part_of(f"aggregates.{name}", state))


def _new_accumulator(aggregates: Mapping[str, Aggregate], context: Context) -> Accumulator:
    name, aggregate = next(iter(aggregates.items()))
    if isinstance(aggregate, Top):
        return RankingAccumulator(name, aggregate, _new_accumulator({name: aggregate.by}, context), context)
    if isinstance(aggregate, OrderedAggregate):
        return OrderedAccumulator(aggregates, context)
    if isinstance(aggregate, SketchAggregate):
        return SketchAccumulator(aggregates, context)
    return PlainAccumulator(aggregates, context)
