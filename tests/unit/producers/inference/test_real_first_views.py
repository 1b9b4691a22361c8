"""The first views of public data sets, or of generated files like them."""

import duckdb
import pyarrow as pa
import pytest

from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.inference.files.tables import infer_table
from fluvial.producers.inference.grains import MIN_EVENTS_PER_ROW
from fluvial.producers.inference.measures import Measure, MeasureKind
from fluvial.stream_apps.plan.views.database import WINDOW_MACROS
from fluvial.stream_apps.plan.views.time_series import expand_series
from support import real_data
from support.importing import open_source
from support.table_imports import import_table

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("find_file", "group", "measure"),
    [
        (real_data.microclimate, "site", Measure("ambient_temperature", MeasureKind.LEVEL)),
        (real_data.lorawan_frames, "dev_eui", Measure("decoded_payload_temperature", MeasureKind.LEVEL)),
        (real_data.water_meters, "user_key", Measure("meter_reading", MeasureKind.CUMULATIVE)),
        (real_data.smart_home, "series", Measure("value", MeasureKind.LEVEL)),
        (real_data.invoice_lines, "Country", Measure("Quantity", MeasureKind.AMOUNT, "UnitPrice")),
        (real_data.wikipedia_edits, "channel", Measure("delta", MeasureKind.AMOUNT)),
    ],
)
def test_view_aggregates_the_main_measure_and_the_identity_drops_nothing(find_file, group, measure) -> None:
    path = find_file()
    inferred = infer_table("events", [open_source(path)], ImportRequest())
    assert (inferred.view.groups, inferred.view.measure) == ((group,), measure)

    events = import_table(inferred.table, path, " ".join(inferred.options)).rows
    if identity := inferred.table.identity:
        identities = {tuple(event[name] for name in identity) for event in events}
        assert len(identities) == len(set(map(str, events)))

    query = inferred.sql.partition(" AS\n")[2].removesuffix(";\n")
    with duckdb.connect(config={"threads": 1}) as database:
        database.register("events", pa.Table.from_pylist(events))
        database.execute(f"SET TimeZone = 'UTC'; {WINDOW_MACROS}")
        rows = database.sql(expand_series(query)).to_arrow_table()
    assert 1 < len(rows) <= len(events) / MIN_EVENTS_PER_ROW
    if measure.kind is MeasureKind.CUMULATIVE:
        assert min(rows[f"increase_{measure.name}"].to_pylist()) >= 0
    else:
        assert sum(rows["row_count"].to_pylist()) == len(events)
