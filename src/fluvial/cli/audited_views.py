"""The part of ``fluvial audit`` that shows the rows of views."""

from collections.abc import Iterator, Sequence

from fluvial.cli.console import columns
from fluvial.operations.audit.views.results import KINDS, AuditedView, ViewDifference


def format_views(views: Sequence[AuditedView]) -> str:
    """Return a line of counts for each view, and then the differences, doubts and notes."""
    rows = []
    for view in views:
        counts = [view.equal, *(view.counts.get(kind, 0) for kind in KINDS), sum(view.not_compared.values())]
        rows.append([view.view, *(f"{count:,}" for count in counts), _verdict(view)])
    table = columns(["VIEW", "EQUAL", *map(str.upper, KINDS), "NOT COMPARED", "VERDICT"], rows)
    details = [f"{view.view}: {line}" for view in views for line in _details(view)]
    return "\n".join([table, *([""] if details else []), *details])


def _verdict(view: AuditedView) -> str:
    if view.is_incomplete:
        return "INCOMPLETE"
    if view.doubts:
        return "UNDECIDED"
    if view.problems:
        return "WRONG"
    return "equal" if view.equal else "nothing to compare"


def _details(view: AuditedView) -> Iterator[str]:
    yield from (f"{_verdict(view).lower()}, because {doubt}" for doubt in view.doubts)
    yield from map(_describe, view.differences)
    if more := sum(view.counts.values()) - len(view.differences):
        yield f"… and {more:,} more: increase --limit"
    yield from (f"{count:,} rows {reason}" for reason, count in view.not_compared.items())
    yield from view.notes


def _describe(difference: ViewDifference) -> str:
    expected = difference.expected
    actual = difference.actual
    if expected is None or actual is None:
        return f"{difference.kind}: " + " ".join(
            f"{name}={_cell(value)}" for name, value in (expected or actual or {}).items()
        )
    names = [name for name in expected if repr(expected[name]) != repr(actual[name])]
    cells = "; ".join(f"{name} is {_cell(actual[name])}, should be {_cell(expected[name])}" for name in names)
    return f"{_cell(difference.group)}  {cells}" if difference.group else cells


def _cell(value: object) -> str:
    if value is None:
        return "null"
    return value if isinstance(value, str) and value and value.isprintable() else repr(value)
