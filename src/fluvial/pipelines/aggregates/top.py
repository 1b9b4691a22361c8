"""Rankings of the items of a window."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from fluvial.pipelines.aggregates.base import Aggregate, FieldType, FieldValue, OrderedAggregate
from fluvial.pipelines.aggregates.statistics import Count

MOST_ITEMS = 1_000
_COUNT = Count()


@dataclass(frozen=True)
class Top(Aggregate):
    """The ``k`` items of a string field with the greatest results of ``by``; equal ones in the order of their bytes.

    It has two columns: the items, and ``<name>_values`` with their results. The engine keeps a state of ``by`` for each
    item, so this class has no methods to compile.
    """

    k: int
    by: Aggregate = _COUNT

    inputs: ClassVar[Mapping[str, type]] = {"field": str}
    is_nullable = False
    values_suffix: ClassVar[str] = "_values"
    most_items: ClassVar[float] = MOST_ITEMS

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.k, int) or not 1 <= self.k <= self.most_items:
            self.refuse(f"k is {self.k!r}, but must be from 1 to {MOST_ITEMS:,}")
        if not isinstance(self.by, Aggregate):
            self.refuse(f'by is {self.by!r}, but must be an aggregate, such as Sum("amount")')
        if isinstance(self.by, Top | OrderedAggregate):
            self.refuse(
                f"items cannot be ranked by {type(self.by).__name__}",
                hint=f"compute it in a pipeline with {self.field} in its key, and rank the rows of that pipeline",
            )

    def parts(self) -> tuple[Aggregate, ...]:
        return self, self.by

    def column_names(self, name: str) -> tuple[str, ...]:
        return name, name + self.values_suffix

    def column_types(self, name: str, fields: Mapping[str, FieldType]) -> dict[str, Any]:
        super().column_types(name, fields)
        self.by.column_types(name, fields)
        if (fields[self.by.field].kind if self.by.result_type is FieldValue else self.by.result_type) is str:
            self.refuse(f"the result of {type(self.by).__name__} is a string", hint="rank the items by a number")
        return {
            name: {"type": "array", "items": "string"},
            name + self.values_suffix: {"type": "array", "items": "double"},
        }

    def _check_methods(self) -> None:
        pass
