"""`Pipeline`: the declaration of a view in Python, by its source, key, window, aggregates and table.

It is frozen data that only checks itself; the package `translation` writes its SQL. Aggregates are given as a dict of `Aggregate`
objects, or in the short form, as words such as "sum" whose field is named by a separate argument.
"""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from fluvial.base.formats.parsing.arguments import CheckedArguments, as_tuple_of, require_type
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.pipelines import aggregates as built_in
from fluvial.stream_apps.declare.pipelines.aggregate import Aggregate
from fluvial.stream_apps.declare.pipelines.functions import Computed, EventFunction, check_field_name, require_function
from fluvial.stream_apps.declare.pipelines.joins import Join
from fluvial.stream_apps.declare.pipelines.lookups import Lookup
from fluvial.stream_apps.declare.pipelines.tables import Table
from fluvial.stream_apps.declare.pipelines.windows import Latest, Window
from fluvial.stream_apps.declare.topics import Names, Topic, field_names

_OF_VALUE: Mapping[str, type[Aggregate]] = {
    "sum": built_in.Sum,
    "mean": built_in.Mean,
    "min": built_in.Min,
    "max": built_in.Max,
    "first": built_in.FirstNumber,
    "last": built_in.LastNumber,
    "stddev": built_in.StdDev,
}
_QUANTILES = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
# The default of arguments that must be given, although they follow optional ones.
_REQUIRED: Any = None
_NO_WATERMARKS = "remove it: a row appears with its first event, and every further event counts, however late it is"


@dataclass(frozen=True, slots=True)
class Pipeline(metaclass=CheckedArguments):
    """A view that aggregates the events of ``source`` by ``key`` and ``window``. `fluvial explain` prints its SQL.

    Attributes:
        source: a `Topic`, the name of a topic or of a table of events, a `Join`, or another pipeline, whose rows are the events.
        event: the Avro name of the events, if ``source`` is the name of a topic that no `Topic` declares.
        key: the fields to group by: several, one, or ``()`` for a total over everything.
        window: how event time is divided.
        aggregates: the columns to compute by name; or in the short form some of count, sum, mean, min, max, first, last,
            stddev, p50, p95, p99, distinct and top, which read ``value``, ``distinct`` and ``top``.
        table: the name of the view and its Cassandra table, or a `Table`.
        event_time: the field with the time of an event; by default the source's event time.
        identity: for a source without an identity: the first of these fields that is not null identifies an event of a key.
        identity_has_time: whether the event time belongs to that identity, which is the default.
        value: the field of the numeric aggregates.
        distinct: the field whose different values are counted.
        top: the field whose ``top_k`` items with the greatest sums of ``value`` are kept.
        top_k: how many items of ``top`` are kept.
        where: returns which events count.
        computed: additional fields of these events.
        explode: a list field: each item becomes an event, in which this field is the item.
        join: a `Lookup` or several, whose fields are added to each event, before ``where`` and ``computed``.
    """

    source: str | Topic | Pipeline | Join
    event: str = ""
    key: tuple[str, ...] = _REQUIRED
    window: Window = _REQUIRED
    aggregates: Mapping[str, Aggregate] | tuple[str, ...] = field(default=("count",), hash=False)
    table: str | Table = _REQUIRED
    _: KW_ONLY
    event_time: str | None = None
    identity: tuple[str, ...] | None = None
    identity_has_time: bool | None = None
    value: str | None = None
    distinct: str | None = None
    top: str | None = None
    top_k: int = 20
    where: EventFunction | None = field(default=None, repr=False)
    computed: tuple[Computed, ...] = field(default=(), repr=False)
    explode: str | None = None
    join: tuple[Lookup, ...] = field(default=(), repr=False)

    _argument_hints: ClassVar[Mapping[str, str]] = {
        **dict.fromkeys(("time", "closed_by", "lateness_ms", "idle_timeout_ms", "early_ms"), _NO_WATERMARKS),
        "identity_ms": "remove it: the table of the source recognises a repeated event of any age",
        "late": "remove it to let late events count; to leave them out, write a view: examples/recipes.md#billing",
        "upstream": "remove it, and read the events or the pipeline directly: a view repartitions its input itself",
        "topic_prefix": "remove it, and use the setting kafka.topic_prefix",
    }

    if TYPE_CHECKING:

        def __init__(
            self,
            source: str | Topic | Pipeline | Join,
            event: str = "",
            key: Names = ...,
            window: Window = ...,
            aggregates: Mapping[str, Aggregate] | Names = ("count",),
            table: str | Table = ...,
            *,
            event_time: str | None = None,
            identity: Names | None = None,
            identity_has_time: bool | None = None,
            value: str | None = None,
            distinct: str | None = None,
            top: str | None = None,
            top_k: int = 20,
            where: EventFunction | None = None,
            computed: Computed | Sequence[Computed] = (),
            explode: str | None = None,
            join: Lookup | Sequence[Lookup] = (),
        ) -> None: ...

    def __post_init__(self) -> None:
        """Normalise and check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        require_type(self, ("table",), str | Table, 'name its result table, such as table="site_hour"')
        require_type(self, ("source",), str | Topic | Pipeline | Join, "use a Topic, its name, a Join or a Pipeline")
        hint = (
            "use a window such as Tumbling(timedelta(hours=1)); for a total over all time, write a view: docs/views.md"
        )
        require_type(self, ("window",), Window, hint)
        require_type(self, ("event", "event_time", "value", "distinct", "top", "explode"), str | None, "give one name")
        require_type(self, ("identity_has_time",), bool | None, "use True or False")
        require_function(self, "where")
        if self.key is _REQUIRED:
            self.refuse("no key", "name the fields to group by, or key=() for a total")
        what = f"pipeline {self.name}"
        self._set("key", field_names(self.key, f"{what}: key"))
        self._set("computed", as_tuple_of(self.computed, Computed, f"{what}: computed"))
        self._set("join", as_tuple_of(self.join, Lookup, f"{what}: join"))
        if self.identity is not None:
            self._set("identity", field_names(self.identity, f"{what}: identity"))
        if isinstance(self.aggregates, Mapping):
            self._set("aggregates", dict(self.aggregates))
            self._check_named_aggregates(self.aggregates)
        else:
            self._check_short_form()
        if isinstance(self.window, Latest):
            self._check_latest()

    @property
    def name(self) -> str:
        """The name of its view and its table."""
        return self.table if isinstance(self.table, str) else self.table.name

    @property
    def result_topic(self) -> str:
        """The topic of its rows, without ``kafka.topic_prefix``."""
        return f"fluvial.{self.name}"

    @property
    def named_aggregates(self) -> Mapping[str, Aggregate]:
        """Its aggregates by column name, also in the short form."""
        if isinstance(self.aggregates, Mapping):
            return self.aggregates
        available = self._list_short_forms()
        return {name: available[name] for name in self.aggregates}

    def refuse(self, problem: str, hint: str = "correct its declaration") -> NoReturn:
        """Raise a `PipelineError` about this pipeline."""
        raise PipelineError(f"pipeline {self.name}: {problem}", hint=hint)

    def _list_short_forms(self) -> dict[str, Aggregate]:
        aggregates: dict[str, Aggregate] = {"count": built_in.Count()}
        if self.value is not None:
            aggregates |= {name: kind(self.value) for name, kind in _OF_VALUE.items()}
            aggregates |= {name: built_in.Quantile(self.value, q) for name, q in _QUANTILES.items()}
        if self.distinct is not None:
            aggregates["distinct"] = built_in.Distinct(self.distinct)
        if self.top is not None:
            rank = built_in.Count() if self.value is None else built_in.Sum(self.value)
            aggregates["top"] = built_in.TopCounts(self.top, self.top_k, by=rank)
        return aggregates

    def _check_named_aggregates(self, aggregates: Mapping[str, object]) -> None:
        example = 'such as aggregates={"mean": Mean("value")}'
        if not aggregates:
            self.refuse("it has no aggregate", f"declare one, {example}")
        for name, aggregate in aggregates.items():
            check_field_name(name, f"pipeline {self.name}")
            if isinstance(aggregate, type) and issubclass(aggregate, Aggregate):
                self.refuse(f"aggregate {name} is a class", f"call it: {aggregate.__name__}(…)")
            if not isinstance(aggregate, Aggregate):
                self.refuse(f"aggregate {name} is {aggregate!r}", f"use an Aggregate, {example}")
        for name in ("value", "distinct", "top"):
            if getattr(self, name) is not None:
                self.refuse(
                    f"{name} belongs to the short form of aggregates", "remove it: each aggregate names its field"
                )

    def _check_short_form(self) -> None:
        given: Any = self.aggregates
        if any(isinstance(item, Aggregate) for item in (given if isinstance(given, list | tuple) else [given])):
            self.refuse("its aggregates have no names", 'name each, as in aggregates={"mean": Mean("value")}')
        self._set("aggregates", field_names(given, f"pipeline {self.name}: aggregates"))
        available = self._list_short_forms()
        for name in self.aggregates:
            if name not in (*_OF_VALUE, *_QUANTILES, "count", "distinct", "top"):
                self.refuse(f"unknown aggregate {name}", 'name its class, as in aggregates={"mean": Mean("value")}')
            if name not in available:
                argument = name if name in ("distinct", "top") else "value"
                self.refuse(f"the aggregate {name} has no field", f'name it with {argument}="…"')
        for name in {"distinct", "top"} & available.keys() - set(self.aggregates):
            self.refuse(f"{name} names a field, but is not among the aggregates")

    def _check_latest(self) -> None:
        if not self.key:
            self.refuse("Latest() needs a key", "for the newest of all events, compute a constant one with Computed")
        several = built_in.SeriesAggregate | built_in.Quantile | built_in.Distinct | built_in.Top
        for name, aggregate in self.named_aggregates.items():
            if isinstance(aggregate, several):
                self.refuse(
                    f"aggregate {name} describes several events, but Latest() has only the newest one",
                    'use Last("field") for a field of that event, or another window',
                )

    def _set(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)
