"""Every way into a table drops undeclared fields with ``unknown_fields = 'ignore'``, and otherwise names them and the option."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Declaration, testing
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.errors import PipelineError, SchemaError
from fluvial.library.events import InvalidEventsError, encode_events, encode_table_rows
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.gateway.validation import EventValidator
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.plan.views.table_schemas import table_schema, table_topic
from support.external_tables import declare_external, follow
from support.table_imports import import_table, write_records
from support.table_rows import decode, rows_of

COLUMNS = (
    "id BIGINT PRIMARY KEY, radio STRUCT(hotspots STRUCT(rssi DOUBLE)[]), sensors MAP(VARCHAR, STRUCT(unit VARCHAR))"
)
IGNORE = "unknown_fields = 'ignore'"
DECLARED = {"id": 1, "radio": {"hotspots": [{"rssi": -90.0}, None]}, "sensors": {"air": {"unit": "K"}}}
# By the path of the undeclared field.
PAYLOADS = {
    "port": DECLARED | {"port": {"numbers": [5]}},
    "radio.band": DECLARED | {"radio": DECLARED["radio"] | {"band": "EU868"}},
    "radio.hotspots[].-type": DECLARED | {"radio": {"hotspots": [{"rssi": -90.0, "-type": "fixed"}, None]}},
    "sensors[].range": DECLARED | {"sensors": {"air": {"unit": "K", "range": [0, 400]}}},
}
NESTED_PATHS = list(PAYLOADS)[1:]


def declare(options, columns=COLUMNS):
    return Declaration.from_sql(f"CREATE TABLE t ({columns}) WITH ({options});")


STRICT = declare("unknown_fields = 'reject'").tables[0]
LENIENT = declare(IGNORE).tables[0]


def validator_of(table, writer_schema=None):
    schema = table_schema(table)
    schemas = StaticSchemas({1: writer_schema or schema})
    return EventValidator(
        "t",
        schema,
        key="id",
        event_time=table_topic(table).event_time,
        not_empty=frozenset(),
        encoder=Encoder(schema, 1),
        decoder=Decoder(schema, schemas),
        max_ahead_ms=0,
    )


def read_back(batch):
    return rows_of(LENIENT, decode(LENIENT, batch.values.tolist()))


def names_field_and_option(reason, path):
    return f"unknown field {path} (" in reason and IGNORE in reason


@pytest.mark.parametrize("path", PAYLOADS)
def test_gateway(path):
    assert read_back(validator_of(LENIENT).from_objects([PAYLOADS[path]], 0)) == [DECLARED]
    batch = validator_of(STRICT).from_objects([DECLARED, PAYLOADS[path]], 0)
    [rejected] = batch.rejected
    assert read_back(batch) == [DECLARED]
    assert rejected.index == 1
    assert names_field_and_option(rejected.reason, path)


def test_flat_json_lines_keep_the_fast_path():
    body = json.dumps({"id": 1, "port": {"id": 2, "numbers": [5, {}]}}).encode()
    assert read_back(validator_of(LENIENT).from_json_lines(body, 0)) == [{"id": 1, "radio": None, "sensors": None}]
    assert validator_of(STRICT).from_json_lines(body, 0) is None


def test_avro_of_a_wider_schema_is_accepted():
    wider = table_schema(declare(IGNORE, COLUMNS.replace("DOUBLE", "DOUBLE, snr DOUBLE") + ", port INTEGER").tables[0])
    row = DECLARED | {"port": 5, "radio": {"hotspots": [{"rssi": -90.0, "snr": 1.5}, None]}}
    values = encode_table_rows([row], wider, 1).values
    for table in (LENIENT, STRICT):
        batch = validator_of(table, wider).from_framed(values, 0)
        assert rows_of(table, decode(table, batch.values.tolist(), writer=wider)) == [DECLARED]


@pytest.mark.parametrize("path", PAYLOADS)
@pytest.mark.parametrize("as_input", [list, pa.Table.from_pylist], ids=["dicts", "arrow"])
def test_library_and_testing(path, as_input):
    rows = as_input([PAYLOADS[path]])
    assert read_back(encode_events(rows, validator_of(LENIENT), 0)) == [DECLARED]
    with pytest.raises(InvalidEventsError) as refusal:
        encode_events(rows, validator_of(STRICT), 0)
    assert f"field {path}" in str(refusal.value)
    assert IGNORE in str(refusal.value)


def test_testing_runs_views_on_such_payloads():
    def run(options):
        view = "CREATE MATERIALIZED VIEW v AS SELECT id, radio.hotspots[1].rssi AS rssi FROM t"
        declaration = Declaration.from_sql(f"CREATE TABLE t ({COLUMNS}) WITH ({options}); {view}")
        return testing.run(declaration, {"t": list(PAYLOADS.values())})

    assert run(IGNORE).tables["v"] == [{"id": 1, "rssi": -90.0}]
    with pytest.raises(SchemaError, match="unknown field port"):
        run("key = 'id'")


@pytest.mark.parametrize("path", PAYLOADS)
@pytest.mark.parametrize("file_format", ["json", "parquet"])
def test_import(path, file_format, tmp_path):
    file = write_records(tmp_path, [PAYLOADS[path]])
    if file_format == "parquet":
        file = tmp_path / "rows.parquet"
        pq.write_table(pa.Table.from_pylist([PAYLOADS[path]]), file)
    assert import_table(LENIENT, file).rows == [DECLARED]
    imported = import_table(STRICT, file)
    if path in NESTED_PATHS:
        [reason] = imported.reasons
        assert names_field_and_option(reason, path)
    else:
        assert imported.rows == [DECLARED]


@pytest.mark.parametrize("path", NESTED_PATHS)
def test_external_table(path):
    columns = COLUMNS.replace("MAP(VARCHAR, STRUCT(unit VARCHAR))", "STRUCT(air STRUCT(unit VARCHAR))")
    assert follow(declare_external(columns, IGNORE), [PAYLOADS[path]]).rows == [DECLARED]
    [error] = follow(declare_external(COLUMNS, "format = 'json'"), [PAYLOADS[path]]).errors
    assert names_field_and_option(error, path)


def test_declared_fields_are_still_checked():
    rows = [{"id": 1, "radio": {"hotspots": [{"rssi": "weak", "snr": 1}]}}, {"ID": 2}]
    reasons = [event.reason for event in validator_of(LENIENT).from_objects(rows, 0).rejected]
    assert reasons[0].startswith("radio.hotspots[].rssi: not a finite number")
    assert reasons[1] == "id: missing"


def test_the_option_changes_no_digest():
    assert TableStep(LENIENT).digest == TableStep(STRICT).digest
    assert TableStep(LENIENT).declaration_digest == TableStep(STRICT).declaration_digest
    assert table_schema(STRICT) == table_schema(declare("key = 'id'").tables[0])
    copies = [declare_external(COLUMNS, options) for options in (IGNORE, "key = 'id'")]
    assert len({CopyDeclaration.of(table_topic(table), table_schema(table)).digest for table in copies}) == 1


@pytest.mark.parametrize("value", ["true", "'skip'", "['ignore']"])
def test_other_values_are_refused(value):
    with pytest.raises(PipelineError, match="use 'ignore', or the default 'reject'"):
        declare(f"unknown_fields = {value}")
