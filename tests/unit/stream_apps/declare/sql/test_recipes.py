"""Each view of examples/recipes.md has the rows that the page shows, for the sample data of its section."""

import io
import re
from pathlib import Path

import pyarrow as pa
import pyarrow.csv
import pytest

from fluvial import Declaration, testing
from fluvial.base.output.tabular import align_columns
from fluvial.stream_apps.plan.graph import Catalog

PAGE = Path(__file__).parents[5] / "examples" / "recipes.md"
SECTIONS = PAGE.read_text(encoding="utf-8").split("\n## ")[1:]

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("section", SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_recipes_have_the_documented_rows(section: str) -> None:
    declaration = Declaration.from_sql("".join(re.findall(r"```sql\n(.*?)```", section, re.S)))
    samples = {
        table: pyarrow.csv.read_csv(io.BytesIO(text.encode())).to_pylist()
        for table, text in re.findall(r'```csv title="(\w+)\.csv"\n(.*?)```', section, re.S)
    }
    documented_rows = dict(re.findall(r"CREATE MATERIALIZED VIEW (\w+).*?```text\n(.*?)```", section, re.S))
    assert len(documented_rows) == section.count("\n### ")

    result = testing.run(declaration, schedule_arrivals(declaration, samples), until="2026-03-02T00:00:00Z")

    assert {view: format_sorted(rows) for view, rows in result.tables.items()} == documented_rows
    assert result.dead_letters == []
    assert Catalog([declaration]).notices == (), "a recipe should not get a warning about its cost"


def schedule_arrivals(declaration, samples):
    """If a table has an arrival time, its sample says when each event is sent."""
    timeline = [
        testing.At(row.pop(table.arrival_time), {table.name: [row]})
        for table in declaration.tables
        if table.arrival_time
        for row in samples[table.name]
    ]
    return timeline or samples


def format_sorted(rows: list[dict[str, object]]) -> str:
    table = pa.Table.from_pylist(rows)
    return align_columns(table.sort_by([(column, "ascending") for column in table.column_names]))
