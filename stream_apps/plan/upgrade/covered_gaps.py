"""Keeps monitoring from reporting lost records for a view that is complete nevertheless.

An upgrade converts the pipelines of earlier releases into views. Their tables lack the records that Kafka had deleted by then.
Such a gap is "covered" for a view that continues the pipeline's rows as carried rows, because these include the lost records. The
conversion notes the covered gaps in comments of the SQL that it generates.
"""

import json
import re
from collections.abc import Mapping, Sequence

from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.definitions import View
from fluvial.stream_apps.plan.applied import read_applied
from fluvial.stream_apps.plan.upgrade import GENERATED_FILE
from fluvial.stream_apps.plan.views.planned import PlannedView

_COMMENT = "-- covered gaps: "


def describe_covered_gaps(view: str, missing_records: Mapping[str, int]) -> str:
    """Return the comment that notes a view's covered gaps. ``missing_records`` has their sizes, by table."""
    return _COMMENT + json.dumps({view: missing_records})


def leave_out_covered_gaps(settings: Settings, view: PlannedView, lacks: Sequence[str]) -> list[str]:
    """Return the messages in ``lacks``, which say what a view is missing, without those about covered gaps.

    A gap that has grown since the conversion is still reported. Blocking; raises like `read_applied`.
    """
    applied = read_applied(settings) if lacks else None
    text = "".join(source.text for source in applied.sql if source.file == GENERATED_FILE) if applied else ""
    lines = re.findall(rf"^{_COMMENT}(.*)$", text, re.MULTILINE)
    covered: dict[str, dict[str, int]] = {name: gaps for line in lines for name, gaps in json.loads(line).items()}
    if not covered:
        return list(lacks)
    from fluvial.stream_apps.plan.views.references import find_references  # loads DuckDB

    upstream = {one.name.lower(): one for one in view.upstream}

    def list_uncovered_tables(reader: View) -> set[str]:
        names = {reference.name.lower() for reference in find_references(reader)}
        indirect = (table for name in names & upstream.keys() for table in list_uncovered_tables(upstream[name]))
        return names.union(indirect).difference(map(str.lower, covered.get(reader.name, ())))

    uncovered = list_uncovered_tables(view.declared)
    gaps = (gap for one in (view.declared, *view.upstream) for gap in covered.get(one.name, {}).items())
    beginnings = tuple(
        f"up to {count:,} records of {table} " for table, count in gaps if table.lower() not in uncovered
    )
    return [lack for lack in lacks if not lack.startswith(beginnings)]
