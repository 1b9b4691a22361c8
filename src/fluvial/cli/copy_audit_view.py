"""What ``fluvial audit`` prints about the copies of external topics."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fluvial.cli.console import columns

if TYPE_CHECKING:
    from fluvial.operations.audit.copies import AuditedCopy

_TITLES = ("EQUAL", "DIFFERENT", "MISSING", "REPEATED", "DEAD-LETTERED", "NOT COMPARED", "WAITING")
_PROBLEMS = {
    "missing": "events that the copy lacks",
    "different": "events that have other values in the copy",
    "repeated": "events that are copied too often",
    "missing dead letter": "records that do not fit, and have no dead letter",
}


def format_copies(copies: "Sequence[AuditedCopy]") -> str:
    """Return a table with one line per copy, followed by the problems and notes."""
    table = columns(["COPY", "SOURCE", *_TITLES, "VERDICT"], [_format_row(copy) for copy in copies])
    remarks = [line for copy in copies for line in (*_describe_problems(copy), *_describe_unverified(copy))]
    return "\n".join([table, "", *remarks]) if remarks else table


def _format_row(copy: "AuditedCopy") -> list[str]:
    if copy.skip_reason:
        return [copy.topic, copy.source, *[""] * len(_TITLES), "not compared"]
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


def _describe_problems(copy: "AuditedCopy") -> Iterator[str]:
    for difference in copy.outcome.differences:
        topic = copy.topic if difference.kind == "repeated" else copy.source
        place = f"{topic}[{difference.partition}]@{difference.first_offset}"
        if difference.last_offset > difference.first_offset:
            place += f" to {difference.last_offset}"
        yield f"{place}: {_PROBLEMS[difference.kind]}: {difference.count:,}"
    if copy.problems:
        yield f"  Remedy: `fluvial apply --rebuild {copy.topic}` makes a new copy."


def _describe_unverified(copy: "AuditedCopy") -> Iterator[str]:
    if copy.skip_reason:
        yield f"{copy.topic} was not compared with {copy.source}: {copy.skip_reason}"
    counts = {
        "that retention may have deleted from the copy": copy.outcome.only_in_source,
        "that the source may no longer have, or that others have published": copy.outcome.only_in_copy,
        "from redriven dead letters": copy.redriven,
    }
    yield from (f"{copy.topic}: events {meaning}: {count:,}" for meaning, count in counts.items() if count)
