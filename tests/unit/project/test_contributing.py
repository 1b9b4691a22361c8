"""CONTRIBUTING.md and the design page name files that exist, and show what the code does."""

import re
from configparser import ConfigParser
from pathlib import Path

import pyarrow as pa
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import read_datum
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.results.rows import fields_to_cells
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.partitioner import partition_for
from fluvial.sinks.tables import declared_target
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.costs import describe_node
from fluvial.stream_apps.plan.views.nodes import SIGN
from fluvial.stream_apps.views.messages.marks import REFRESH_HEADER
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.worker.isolation.suspending import resume, suspend
from support.dataflows import find_stateful_runners
from support.view_recordings import PARTITIONS, SCHEMA_ID_BYTES, ViewWorker, as_published
from support.view_runs import ViewRun

ROOT = Path(__file__).parents[3]
GUIDE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
DESIGN = (ROOT / "docs/design.md").read_text(encoding="utf-8")
TOP_FOLDERS = ("deploy/", "docs/", "producers/", "schemas/", "sinks/", "src/", "stream_apps/", "tests/")


def read_blocks(language):
    return re.findall(rf"^```{language}\n(.*?)^```$", GUIDE + DESIGN, re.M | re.S)


def test_named_paths_exist():
    """A section can say where its short paths are."""
    paths = []
    for section in (*re.split(r"^#+ ", GUIDE, flags=re.M), DESIGN):
        base = re.search(r"Short paths are in `(.+?)`", section)
        names = re.findall(r"`([\w/-]+(?:/|\.(?:py|md|sql|txt)))`", section)
        paths += [base[1] + name if base and not name.startswith(TOP_FOLDERS) else name for name in names]
    assert "stream_apps/views/dataflow/dataflow.py" in paths
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_classes_and_methods_of_the_design_page_exist():
    folders = [ROOT / "stream_apps", ROOT / "src/fluvial"]
    sources = [path.read_text(encoding="utf-8") for folder in folders for path in folder.rglob("*.py")]
    names = re.findall(r"`([A-Z][a-z]\w+)(?:\.(\w+))?`", DESIGN)
    assert ("PlannedView", "as_deployed") in names
    for name, method in names:
        definition = re.compile(rf"^(class {name}\b|{name} = )", re.M)
        assert any(definition.search(source) and f"def {method}" in source for source in sources), name


def test_tree_has_paths_that_exist():
    [tree] = read_blocks("tree")
    parents = [ROOT]
    for line in tree.splitlines():
        indent, names = re.match(r"( *)(.+?)(?:  |$)", line).groups()
        depth = len(indent) // 2
        paths = [parents[depth] / name for name in names.split()]
        assert [path for path in paths if not path.exists()] == []
        parents[depth + 1 :] = paths[:1]


def test_tree_has_the_order_that_the_linter_checks():
    [tree] = read_blocks("tree")
    contracts = ConfigParser()
    contracts.read(ROOT / ".importlinter")
    for contract, indent, first, last in [
        ("package", "  ", "cli", "serving"),
        ("stream_apps", "  ", "views", "declare"),
        ("base", "    ", "archive", "diagnostics"),
    ]:
        layers = [line.split()[0] for line in contracts[f"importlinter:contract:{contract}"]["layers"].split("\n")[1:]]
        expected = layers[layers.index(first) : layers.index(last) + 1]
        assert " ".join(expected) in " ".join(re.findall(rf"^{indent}(\w+)/", tree, re.M))


def format_fields(fields):
    return " ".join(f"{name}={value}" for name, value in fields.items())


def format_change(sign, values):
    return f"{'+' if sign > 0 else '-'}({', '.join(map(str, values))})"


class Tour:
    """Runs a view, and describes each record and what follows from it in ``lines``."""

    def __init__(self, sql):
        self.worker = ViewWorker(sql)
        self.view = self.worker.view
        self.deployment = self.worker.deployment
        self.lines = []
        for stage in self.worker.stages.values():
            for number, runner in find_stateful_runners(stage.branches[-1].operator.runners[-1].dataflow).items():
                runner.refresh = self._trace_node(number, runner.refresh)

    def describe_plan(self):
        for number, node in enumerate(self.view.nodes):
            topic = self.view.topics[node.traits.place]
            self.lines.append(f"{number}  {type(node).__name__:11} {topic:22} {describe_node(self.view, node)}")

    def send(self, table, row):
        [event] = self.deployment.encode_events(table, [row])
        [partition] = partition_for(spans_from_strings([event.key]), PARTITIONS).tolist()
        self.worker.append(as_published(table, partition, PlainRecord(0, 0, event.key, event.value)))
        while places := self.worker.list_unread_places():
            for place in places:
                self._process_record(place)
            self.worker.write_marks()

    def _process_record(self, place):
        topic, partition = place
        record = self.worker.logs[place][self.worker.stages[place].next_offset]
        self.lines.append(f"{topic}[{partition}]@{record.offset}  {self._describe_record(topic, record)}")
        for published in self.worker.process(place, max_records=1):
            self.worker.append(published)
            if published.topic == self.view.result_topic:
                self._describe_result(published)
        if self.lines[-1].endswith("barrier"):  # it was not the last one, or nothing has changed
            self.lines.pop()

    def _describe_record(self, topic, record):
        if REFRESH_HEADER + self.view.name in dict(record.headers):
            return "mark"
        fields = read_datum(record.value, self.deployment.schemas[topic])
        if topic != self.view.shuffle_topic:
            return format_fields({column.name: fields[column.name] for column in self.view.tables[topic].columns})
        origin = format_fields({name: fields[name] for name in ("node", "sender", "sender_offset")})
        if len(fields["rows"]) == 8:
            return "barrier"
        columns = [column.to_pylist() for column in pa.ipc.open_stream(fields["rows"]).read_all().columns]
        changes = [format_change(sign, values) for _, sign, *values in zip(*columns, strict=True)]
        return f"{origin} rows: {' '.join(changes)}"

    def _trace_node(self, number, refresh):
        columns = self.view.nodes[number].columns

        def traced_refresh(inputs, context):
            output = refresh(inputs, context)
            if changes := [format_change(row[SIGN], map(row.get, columns)) for row in output.to_pylist()]:
                self.lines.append(f"    node {number}: {' '.join(changes)}")
            return output

        return traced_refresh

    def _describe_result(self, record):
        value = self.deployment.ids[record.topic].to_bytes(SCHEMA_ID_BYTES) + record.value
        self.lines.append(f"{record.topic}  {format_fields(read_datum(value, self.deployment.schemas[record.topic]))}")
        records = columns_of(record.topic, 0, [PlainRecord(0, 0, record.key, value)], 1)
        columns = self.deployment.decoder(record.topic).decode(records).columns
        result = self.deployment.catalog.results[self.view.name]
        [cells] = fields_to_cells(self.view.layout, columns).to_pylist()
        [timestamp] = declared_target(result).stamps(columns).written
        self.lines.append(
            f"PRIMARY KEY (({', '.join(result.table.partition_key)}), {', '.join(result.table.clustering)})"
        )
        self.lines.append(f"{format_fields(cells)} USING TIMESTAMP {timestamp}")


@pytest.mark.slow
def test_tour_shows_an_actual_run():
    sql, _ = read_blocks("sql")
    tour = Tour(sql)
    tour.send("customers", {"customer": "ada", "city": "Oslo"})
    tour.send("orders", {"id": 1, "customer": "ada", "amount": 30})
    tour.lines.clear()
    tour.describe_plan()
    tour.send("orders", {"id": 2, "customer": "ada", "amount": 12})
    assert "".join(read_blocks("text")[:-1]).split() == " ".join(tour.lines).split(), "\n".join(tour.lines)


@pytest.mark.slow
def test_catching_up_shows_an_actual_run():
    run = ViewRun(Catalog([Declaration.from_sql("".join(read_blocks("sql")))]))
    stages = run._stages.values()
    lines = []

    def describe(moment):
        rows = [[format_change(1, row)[1:] for row in run.rows[name].values()] for name in ("sales", "big_cities")]
        runners = max(len({view.runners[0] for view in stage.operators_of(ViewOperator)}) for stage in stages)
        lines.extend([moment, *(" ".join(texts) or "no rows" for texts in rows), str(runners)])

    run.publish_events("customers", [{"customer": "ada", "city": "Oslo"}])
    run.publish_events("orders", [{"id": 1, "customer": "ada", "amount": 42}])
    run.catch_up()
    for stage in stages:
        suspend(stage, stage.branches[-1:])
    run.publish_events("orders", [{"id": 3, "customer": "ada", "amount": 60}])
    for _ in range(5):
        run._mark_views()
        run.read_once(run._stages)
    describe("suspended")
    for stage in stages:
        resume(stage, stage.branches[-1:])
    describe("catching up")
    run.catch_up()
    describe("joined")
    assert read_blocks("text")[-1].partition("\n")[2].split() == " ".join(lines).split()
