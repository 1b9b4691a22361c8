"""What ``fluvial audit`` prints about the ledger, the rows of views, and the copies of external topics.

In the JSON, the ledger has the key ``books``. A view's "doubts" are the reasons why the audit cannot tell whether its rows are
right.
"""

import json
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from fluvial.cli.console import columns
from fluvial.cli.ledger_table import LedgerRow, format_ledger
from fluvial.operations.audit.auditor import Audit
from fluvial.operations.audit.copies import AuditedCopy
from fluvial.operations.audit.views.results import KINDS, AuditedView, ViewDifference

_COPY_TITLES = ("EQUAL", "DIFFERENT", "MISSING", "REPEATED", "DEAD-LETTERED", "NOT COMPARED", "WAITING")
_COPY_PROBLEMS = {
    "missing": "events that the copy lacks",
    "different": "events that have other values in the copy",
    "repeated": "events that are copied too often",
    "missing dead letter": "records that do not fit, and have no dead letter",
}


def audit_as_text(audit: Audit, *, by_partition: bool) -> str:
    """Format the ledger, then list all problems and notes, and end with a summary."""
    rows = [
        LedgerRow(
            line.name,
            f"{line.topic}[{line.partition}]" if by_partition else line.topic,
            line.ledger,
            {"in log": line.log.present, "waiting": line.waiting},
            not line.problems,
        )
        for line in audit.lines
    ]
    problems = (
        f"{line.name} {line.topic}[{line.partition}]: {problem}" for line in audit.lines for problem in line.problems
    )
    parts = [format_ledger(rows), "\n".join(problems), "\n".join(_notes(audit))]
    if audit.views:
        parts.append(_format_views(audit.views))
    if audit.copies:
        parts.append(_format_copies(audit.copies))
    return "\n\n".join([*filter(None, parts), _verdict(audit)])


def audit_as_json(audit: Audit) -> str:
    """Format everything as one JSON document with ``ok``, ``books``, ``copies`` and ``views``."""
    ledgers = [
        asdict(line) | {"ok": not line.problems, "waiting": line.waiting, "gaps": line.log.gaps} for line in audit.lines
    ]
    copies = [asdict(copy) | {"ok": not copy.problems} for copy in audit.copies]
    views = [asdict(view) | {"ok": not view.problems and not view.doubts} for view in audit.views]
    document = {
        "ok": audit.ok and not audit.undecided_views,
        "books": ledgers,
        "copies": copies,
        "views": views,
    }
    return json.dumps(document, default=str)


def _notes(audit: Audit) -> Iterator[str]:
    empty = sum(line.ledger is None for line in audit.lines)
    if empty:
        yield f"{empty} partitions have no checkpoint yet."
    yield from dict.fromkeys(
        f"{line.topic}[{line.partition}]: {note}" for line in audit.lines if line.ledger for note in line.notes
    )


def _verdict(audit: Audit) -> str:
    if audit.ok and audit.undecided_views:
        return f"Not verified: {', '.join(audit.undecided_views)}. No other problems were found."
    if audit.ok:
        read = sum({(line.topic, line.partition): line.log.present for line in audit.lines}.values())
        compared = ""
        if audit.views:
            compared += f"; {sum(view.equal for view in audit.views):,} rows of views are equal"
        if unchecked := sum(sum(view.not_compared.values()) for view in audit.views):
            compared += f"; {unchecked:,} rows not compared"
        if skipped := [copy.topic for copy in audit.copies if copy.skip_reason]:
            compared += f"; copies not compared: {', '.join(skipped)}"
        if audit.uncompared_views:
            compared += "; the rows of views were not compared"
        scope = " in the ledger" if audit.uncompared_views else ""
        return f"No problems found{scope}: {read:,} records in the log, each with one outcome{compared}."
    ledgers = sum(len(line.problems) for line in audit.lines)
    counts = [f"{ledgers} in the ledger"]
    if audit.views:
        counts.append(f"{sum(view.problems for view in audit.views)} in the views")
    if audit.copies:
        counts.append(f"{sum(copy.problems for copy in audit.copies)} in the copies")
    return f"Problems found: {', '.join(counts)}."


def _format_views(views: Sequence[AuditedView]) -> str:
    """Return a line of counts for each view, and then the differences, doubts and notes."""
    rows = []
    for view in views:
        counts = [view.equal, *(view.counts.get(kind, 0) for kind in KINDS), sum(view.not_compared.values())]
        rows.append([view.view, *(f"{count:,}" for count in counts), _judge_view(view)])
    table = columns(["VIEW", "EQUAL", *map(str.upper, KINDS), "NOT COMPARED", "VERDICT"], rows)
    details = [f"{view.view}: {line}" for view in views for line in _describe_view(view)]
    return "\n".join([table, *([""] if details else []), *details])


def _judge_view(view: AuditedView) -> str:
    if view.is_incomplete:
        return "INCOMPLETE"
    if view.doubts:
        return "UNDECIDED"
    if view.problems:
        return "WRONG"
    return "equal" if view.equal else "nothing to compare"


def _describe_view(view: AuditedView) -> Iterator[str]:
    yield from (f"{_judge_view(view).lower()}, because {doubt}" for doubt in view.doubts)
    yield from map(_describe_difference, view.differences)
    if more := sum(view.counts.values()) - len(view.differences):
        yield f"… and {more:,} more: increase --limit"
    yield from (f"{count:,} rows {reason}" for reason, count in view.not_compared.items())
    yield from view.notes


def _describe_difference(difference: ViewDifference) -> str:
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


def _format_copies(copies: Sequence[AuditedCopy]) -> str:
    """Return a table with one line per copy, followed by the problems and notes."""
    table = columns(["COPY", "SOURCE", *_COPY_TITLES, "VERDICT"], [_format_copy(copy) for copy in copies])
    remarks = [line for copy in copies for line in (*_describe_problems(copy), *_describe_unverified(copy))]
    return "\n".join([table, "", *remarks]) if remarks else table


def _format_copy(copy: AuditedCopy) -> list[str]:
    if copy.skip_reason:
        return [copy.topic, copy.source, *[""] * len(_COPY_TITLES), "not compared"]
    outcome = copy.outcome
    by_kind = Counter[str]()
    for difference in outcome.differences:
        by_kind[difference.kind] += difference.count
    counts = (
        outcome.equal,
        by_kind["different"],
        by_kind["missing"] + by_kind["missing dead letter"],
        by_kind["repeated"],
        copy.dead_lettered,
        outcome.only_in_source + outcome.only_in_copy + copy.redriven,
        copy.waiting,
    )
    verdict = "WRONG" if copy.problems else "equal" if outcome.equal else "nothing to compare"
    return [copy.topic, copy.source, *(f"{count:,}" for count in counts), verdict]


def _describe_problems(copy: AuditedCopy) -> Iterator[str]:
    for difference in copy.outcome.differences:
        topic = copy.topic if difference.kind == "repeated" else copy.source
        place = f"{topic}[{difference.partition}]@{difference.first_offset}"
        if difference.last_offset > difference.first_offset:
            place += f" to {difference.last_offset}"
        yield f"{place}: {_COPY_PROBLEMS[difference.kind]}: {difference.count:,}"
    if copy.problems:
        yield f"  Remedy: `fluvial apply --rebuild {copy.topic}` makes a new copy."


def _describe_unverified(copy: AuditedCopy) -> Iterator[str]:
    if copy.skip_reason:
        yield f"{copy.topic} was not compared with {copy.source}: {copy.skip_reason}"
    counts = {
        "that retention may have deleted from the copy": copy.outcome.only_in_source,
        "that the source may no longer have, or that others have published": copy.outcome.only_in_copy,
        "from redriven dead letters": copy.redriven,
    }
    yield from (f"{copy.topic}: events {meaning}: {count:,}" for meaning, count in counts.items() if count)
