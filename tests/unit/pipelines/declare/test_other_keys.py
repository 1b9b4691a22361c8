"""Integer keys and totals, outside the worker: in producers and in the API."""

import json
from dataclasses import replace

import pytest

from fluvial import Pipeline, Tumbling
from fluvial.base.formats.avro.encoder import Encoder
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.producers.gateway.validation import EventValidator
from fluvial.serving.api.live_topics import LiveRowEncoder
from fluvial.stream_apps.declare.topics import REPARTITION_SUFFIX
from fluvial.stream_apps.worker.encoding import encode_output
from support.api import ROWS, SENSOR_COLUMNS, SENSOR_MINUTE, FakeReader, asked, minute, served
from support.commands import Commands
from support.meters import END, MINUTE, READINGS, SCHEMAS, declaration, readings
from support.stages import Stages, fetch, tick

BY_FLOOR = f"""
from fluvial import Declaration, Pipeline, Topic, Tumbling
FLOORS = Topic("floors", "meters.Reading", key="floor", event_time="at")
DECLARATION = Declaration(Pipeline(FLOORS, key="floor", window=Tumbling(60_000), table="floors"), {str(SCHEMAS)!r})
"""
TOTAL = Pipeline(READINGS, key=(), window=Tumbling(24 * 60 * MINUTE), table="total")


def test_the_gateway_publishes_an_integer_key_as_its_digits():
    deployment = Stages(declaration(TOTAL)).deployment
    schema = deployment.schemas[READINGS.name]
    validator = EventValidator(
        "floors",
        schema,
        key="floor",
        event_time="at",
        not_empty=frozenset({"floor"}),
        encoder=Encoder(schema, 1),
        decoder=deployment.decoder(READINGS.name),
        max_ahead_ms=0,
    )
    events = [readings()[0] | {"floor": floor} for floor in (-1, 12, 0)]
    assert validator.from_objects(events, END).keys.tolist() == [b"-1", b"12", b"0"]


@pytest.mark.slow
def test_files_can_be_imported_into_a_topic_with_an_integer_key(tmp_path):
    (tmp_path / "floors.py").write_text(BY_FLOOR)
    (tmp_path / "floors.csv").write_text(
        "meter,floor,medium,at,sequence\n" + "".join(f"m,{n},gas,2026-03-02T10:00Z,1\n" for n in (-1, 12))
    )
    settings = {"FLUVIAL_WORKER__DECLARATIONS": "floors.py", "FLUVIAL_KAFKA__BROKERS": "127.0.0.1:1"}
    assert "2 events" in Commands(settings, tmp_path).run("import", "floors", "floors.csv", "--dry-run").out


async def test_the_api_reads_a_total_without_a_key():
    class Totals(FakeReader):
        def tables(self):
            return (replace(SENSOR_MINUTE, key=(), columns=SENSOR_COLUMNS[2:]),)

    parameters = {name: value for name, value in asked(begin=0, end=3, columns="count").items() if name != "key"}
    async with served(Totals({"sensor_minute": [minute("", at) for at in range(3)]})) as http:
        assert sorted(row["count"] for row in (await http.get(ROWS, params=parameters)).json()["rows"]) == [0, 1, 2]
        assert "has no keys" in (await http.get(ROWS, params=parameters | {"key": "s1"})).text


def test_live_rows_of_a_total_have_an_empty_key():
    stages = Stages(declaration(TOTAL))
    deployment, upstream, downstream = (
        stages.deployment,
        stages.new(READINGS.name),
        stages.new(TOTAL.result_topic + REPARTITION_SUFFIX),
    )
    log = [*stages.log_of(READINGS.name, readings()[:1]), tick(END)]
    output = downstream.process(fetch(downstream, stages.copies_in(upstream, upstream.process(fetch(upstream, log)))))
    [encoded] = encode_output(output, downstream.plan, deployment.writers, {})
    records = columns_of(TOTAL.result_topic, 0, [PlainRecord(0, 0, b"", encoded.values.bytes_at(0))], 1)
    decoder = deployment.decoder(TOTAL.result_topic)
    encoder = LiveRowEncoder(deployment.pipelines[0], deployment.schemas[TOTAL.result_topic], decoder)
    [row] = encoder.of_columns(records, decoder.decode(records), 1).rows
    assert (row.key, json.loads(row.json)["count"]) == ("", 1)
