"""The result of an audit."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from fluvial.deployment.ledger.balance import AuditedLine
from fluvial.deployment.ledger.split_topics import SplitTopic
from fluvial.operations.audit.differences import Outcome, RowDifference
from fluvial.operations.audit.views.results import AuditedView

if TYPE_CHECKING:
    from fluvial.operations.audit.copies import AuditedCopy


@dataclass(frozen=True, slots=True)
class ReadView:
    """From where a table is read. ``host`` None is any node; ``alone`` means that the host cannot forward the read."""

    name: str
    consistency: int
    host: Any = None
    alone: bool = False


@dataclass(frozen=True, slots=True)
class AuditedRows:
    """The result of comparing a table, read as described by ``view``: rows by outcome, and the first differences.

    ``keys`` is the number of sampled keys (None: all). ``generations`` counts rows that are not of the worker's
    generation.
    """

    pipeline: str
    view: ReadView
    keys: int | None
    outcomes: Mapping[Outcome, int]
    generations: Mapping[int, int]
    cells: int
    problems: int
    differences: tuple[RowDifference, ...]


@dataclass(frozen=True, slots=True)
class Audit:
    """The result of an audit. ``recomputed`` has differences to the recomputed ledger, by pipeline and partition."""

    lines: tuple[AuditedLine, ...]
    tables: tuple[AuditedRows, ...] = ()
    recomputed: Mapping[tuple[str, int], tuple[str, ...]] = field(default_factory=dict)
    split_topics: tuple[SplitTopic, ...] = ()
    copies: "tuple[AuditedCopy, ...]" = ()
    views: tuple[AuditedView, ...] = ()
    uncompared_views: tuple[str, ...] = ()

    @property
    def undecided_views(self) -> list[str]:
        """The views whose rows could not be verified."""
        return [view.view for view in self.views if view.doubts]

    def with_ledger_of(self, other: "Audit") -> "Audit":
        """Return this audit with the lines and split keys of one that has not recomputed any rows."""
        split_topics = {split.topic: split for split in (*other.split_topics, *self.split_topics)}
        return replace(self, lines=(*self.lines, *other.lines), split_topics=tuple(split_topics.values()))

    @property
    def ok(self) -> bool:
        """Whether no problems were found."""
        ledgers = any(line.problems for line in self.lines) or any(self.recomputed.values())
        differs = any(table.problems for table in self.tables) or any(copy.problems for copy in self.copies)
        return not ledgers and not self.split_topics and not differs and not any(view.problems for view in self.views)
