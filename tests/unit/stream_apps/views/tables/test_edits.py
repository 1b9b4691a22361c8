"""An edit leaves the rows that ALTER TABLE would, whether they come from files, from the log, or from both."""

import random
from dataclasses import replace
from decimal import Decimal
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import StaticSchemas
from fluvial.base.transport.deployment import DeploymentRecord, TableRebuild, decode_deployment, encode_deployment
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.views.deployed_tables import DeployedPartition
from fluvial.deployment.changes.views.edits.declarations import find_cleared_columns, find_edit
from fluvial.deployment.changes.views.edits.undone_renames import UndoneRenames
from fluvial.deployment.changes.views.table_changes import TableRecipe
from fluvial.deployment.changes.views.table_inputs import TableInputs
from fluvial.deployment.changes.views.table_rows import LogListener, TableRows
from fluvial.errors import PipelineError
from fluvial.library.events import encode_table_rows
from fluvial.settings import Settings
from fluvial.stream_apps.declare.sql.renames import guess_renames
from fluvial.stream_apps.log.bounds import Log
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.deployment.table_reader import TablePartition
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.schedule import BatchSlice
from fluvial.stream_apps.views.runtime.table_updates import apply_slices, open_table
from support.deletions import list_deletion_marks
from support.seeds import mark_as_trials
from support.table_edits import EditedTable, Loss
from support.table_rows import workspace

NOW_MS = 1_800_000_000_000


class Deployment:
    """One partition of the table t, with its log and its registry."""

    def __init__(self, sql):
        self.schemas = {}
        self.values = []
        self.headers = {}
        self.log_start = 0
        self.rebuild = TableRebuild("", 0)
        self._declare(sql)
        self.partition = TablePartition(open_table(self.step.table, workspace(), 0), 0)

    def _declare(self, sql):
        self.sql = sql
        self.catalog = Catalog([Declaration.from_sql(sql)])
        self.step = TableStep(self.catalog.tables["t"])
        self.schema = self.schemas[len(self.schemas) + 1] = self.catalog.schema_of("t")

    def publish(self, rows):
        self.values += encode_table_rows(rows, self.schema, len(self.schemas)).values.tolist()

    def store(self):
        rows, _ = self._open_rows(TableRecipe(self.step))
        self.partition = rows.read_log(self.partition, len(self.values), LogListener())

    def delete(self, condition):
        self.store()
        for _, mark in list_deletion_marks([self.partition], condition):
            self.headers[len(self.values)] = mark.as_record(self.catalog.plans()["t"], 0).headers
            self.values.append(None)

    def renumber(self):
        self.store()
        rows, _ = self._open_rows(TableRecipe(self.step))
        [table], _ = rows.redistribute([self.partition.table], 1)
        self.partition = replace(self.partition, table=table)

    def edit(self, sql, source="files"):
        self._declare(sql)
        rows, inputs = self._open_rows(TableRecipe(self.step, is_rebuilt=True, converts=True, rereads=source == "log"))
        self.partition = rows.fill(inputs.partitions[0], LogListener())
        record = encode_deployment(DeploymentRecord(rebuilds={"table:t": replace(self.rebuild, edits=rows.edits)}))
        self.rebuild = decode_deployment(record, 0).table_rebuild("t")
        assert inputs.find_lacks().describe() == []
        return rows.add_differences(rows.count_conversion(), [self.partition.table])

    def take_snapshot(self):
        self.store()
        return self.sql, self.partition.table.state(), self.partition.next_offset, self.rebuild

    def undo(self, snapshot):
        sql, state, next_offset, rebuild = snapshot
        self._declare(sql)
        table = open_table(self.step.table, workspace(), 0)
        table.restore(state)
        self.partition = TablePartition(table, next_offset)
        renames = UndoneRenames(self.step.table, rebuild.edits, self.rebuild.edits, [len(self.values)])
        self.rebuild = replace(rebuild, edits=(*rebuild.edits, *renames.edits))
        self.store()

    def read(self):
        names = [column.name for column in self.step.table.columns]
        rows = [row for part in self.partition.table.scan() for row in part.select(names).to_pylist()]
        return sorted(rows, key=lambda row: row["id"])

    def _open_rows(self, recipe):
        table = self.partition.table
        stored_step = TableStep(table.declared)
        component = {
            "fingerprint": stored_step.digest,
            "next_offset": self.partition.next_offset,
            "history": table.history.to_json(),
        }
        registered = list(self.schemas.values())[-2::-1]
        edit = find_edit(self.step.table, registered, [component], stored_step.describe())
        edit = find_cleared_columns(edit, registered, (), self.rebuild.edits)

        def open_unedited(_):
            unedited = open_table(edit.deployed, workspace(), 0)
            unedited.restore(table.state())
            return unedited

        former = SimpleNamespace(
            edit=edit,
            is_undone=False,
            restored=None,
            undone_statements=[],
            partitions=[DeployedPartition(0, component)],
            partition_count=1,
            description=stored_step.describe(),
            log=Log(first_offsets=(self.log_start,), end_offsets=(len(self.values),)),
            origin_log=Log(first_offsets=(self.log_start,), end_offsets=(len(self.values),)),
            has_other_topic=False,
            workspace=workspace(),
            open_unedited=open_unedited,
        )
        records = [
            PlainRecord(offset, NOW_MS + offset, None, value, self.headers.get(offset, ()))
            for offset, value in enumerate(self.values)
        ]

        class Inputs(TableInputs):
            async def read(self, number, first, end):
                yield columns_of("t", 0, records[:end], end)

        inputs = Inputs(Settings(), StaticSchemas(self.schemas), self.schema, former, self.rebuild, recipe)
        rows = TableRows(inputs, self.catalog.plans()["t"], 0)
        rows.erased_offsets = {}
        return rows, inputs


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["changing", "events"])
@pytest.mark.parametrize("seed", [*range(4), *mark_as_trials(*range(4, 30))])
def test_random_edits_equal_alter_table(kind, seed):
    chance = random.Random(seed)
    model = EditedTable("t", kind, seed)
    deployment = Deployment(model.sql)
    removed_rows = 0
    for _ in range(8):
        deployment.publish(model.insert())
        if chance.random() < 0.6:
            deployment.store()
        if chance.random() < 0.2:
            deployment.log_start = chance.randint(deployment.log_start, deployment.partition.next_offset)
        deployment.publish(model.insert(3))
        loss = model.edit()
        # Without its row and its record, nothing shows that a later record has repeated an event.
        has_forgotten_events = kind == "events" and removed_rows and deployment.log_start
        log_has_more = has_forgotten_events or "DOUBLE" in model.sql  # see the next test
        counts = deployment.edit(model.sql, "files" if log_has_more else chance.choice(["files", "log"]))
        removed_rows += loss.rows
        assert deployment.read() == model.read_rows(), model.sql
        assert Loss(counts.invalid_rows.total(), (counts.altered_values + counts.dropped_values).total()) == loss
        assert (counts.displaced_rows, counts.new_rows) == (0, 0)


@pytest.mark.parametrize("key", ["PRIMARY KEY", "NOT NULL"])
@pytest.mark.parametrize("sources", [("files", "files"), ("files", "log"), ("log", "files"), ("log", "log")])
@pytest.mark.parametrize(("option", "cleared"), [("", None), ("NOT NULL DEFAULT 'none' CHECK (note <> 'old')", "none")])
def test_new_column_does_not_get_the_values_of_a_dropped_one(key, sources, option, cleared):
    deployment = Deployment(f"CREATE TABLE t (id INT {key}, note VARCHAR DEFAULT 'first' CHECK (note <> 'none'))")
    deployment.publish([{"id": 1, "note": "old"}])
    deployment.store()
    deployment.publish([{"id": 2, "note": "old"}])
    deployment.edit(f"CREATE TABLE t (id INT {key})", sources[0])
    deployment.publish([{"id": 3}])
    counts = deployment.edit(f"CREATE TABLE t (id INT {key}, note VARCHAR {option})", sources[1])
    assert not counts.changes_rows
    deployment.publish([{"id": 4, "note": "new"}])
    deployment.store()
    assert [row["note"] for row in deployment.read()] == [cleared] * 3 + ["new"]
    renamed = f"CREATE TABLE t (id INT {key}, remark VARCHAR DEFAULT 'last')"
    deployment.edit(renamed + " WITH (renamed_from = {'remark': 'note'})", "log")
    deployment.edit(renamed, "log")
    assert [row["remark"] for row in deployment.read()] == [cleared] * 3 + ["new"]


@pytest.mark.parametrize("source", ["files", "log"])
def test_new_column_does_not_get_the_values_of_a_renamed_one(source):
    deployment = Deployment("CREATE TABLE t (id INT, note VARCHAR)")
    deployment.publish([{"id": 1, "note": "old"}])
    deployment.edit("CREATE TABLE t (id INT, remark VARCHAR) WITH (renamed_from = {'remark': 'note'})")
    deployment.edit("CREATE TABLE t (id INT, remark VARCHAR, note VARCHAR)", source)
    assert deployment.read() == [{"id": 1, "remark": "old", "note": None}]


@pytest.mark.parametrize("key", ["PRIMARY KEY", "NOT NULL"])
@pytest.mark.parametrize("source", ["files", "log"])
@pytest.mark.parametrize("is_dropped_first", [False, True])
def test_renamed_column_takes_the_name_of_a_dropped_one(key, source, is_dropped_first):
    deployment = Deployment(f"CREATE TABLE t (id INT {key}, a VARCHAR CHECK (a <> ''))")
    deployment.publish([{"id": 1, "a": "first"}])
    deployment.edit(f"CREATE TABLE t (id INT {key}, a VARCHAR CHECK (a <> ''), b INT)")
    deployment.publish([{"id": 2, "a": "second", "b": 2}, {"id": 3, "a": "third"}])
    deployment.store()
    if is_dropped_first:
        deployment.edit(f"CREATE TABLE t (id INT {key}, b INT)")
    renamed = f"CREATE TABLE t (id INT {key}, a INT) WITH (renamed_from = {{'a': 'b'}})"

    counts = deployment.edit(renamed, source)
    deployment.values += encode_table_rows([{"id": 4, "a": "stale", "b": 4}], deployment.schemas[2], 2).values.tolist()
    deployment.publish([{"id": 5, "a": 5}])
    deployment.store()

    assert (counts.dropped_values.total(), counts.changes_rows) == (0 if is_dropped_first else 3, False)
    assert [row["a"] for row in deployment.read()] == [None, 2, None, 4, 5]
    deployment.edit(renamed, "log")
    assert [row["a"] for row in deployment.read()] == [None, 2, None, 4, 5]


@pytest.mark.parametrize("kind", ["PRIMARY KEY", "NOT NULL"])
@pytest.mark.parametrize("seed", [*range(3), *mark_as_trials(*range(3, 40))])
def test_random_renames_and_undos_keep_all_values(kind, seed):
    """Each value names its column, which has the same number under all names."""
    chance = random.Random(seed)
    columns = {number: [name] for number, name in enumerate("abcd")}
    numbers_by_row = []

    def write_sql():
        renames = {names[0]: names[1:] for names in columns.values() if names[1:]}
        definitions = ", ".join(f"{names[0]} INT" for names in columns.values())
        return f"CREATE TABLE t (id INT {kind}, {definitions}) WITH (renamed_from = {renames})"

    def publish():
        deployment.publish([{"id": len(numbers_by_row)} | {names[0]: number for number, names in columns.items()}])
        numbers_by_row.append(set(columns))

    deployment = Deployment(write_sql())
    snapshots = []
    for _ in range(7):
        publish()
        snapshots.append((deployment.take_snapshot(), columns))
        if len(snapshots) > 2 and chance.random() < 0.4:
            snapshot, columns = chance.choice(snapshots[:-1])
            deployment.undo(snapshot)
        else:
            columns = draw_rename(columns, chance)
            deployment.edit(write_sql(), chance.choice(["files", "log"]))
        publish()
        deployment.store()
        expected = [
            {"id": row} | {names[0]: number if number in numbers else None for number, names in columns.items()}
            for row, numbers in enumerate(numbers_by_row)
        ]
        assert deployment.read() == expected, write_sql()


def draw_rename(columns, chance):
    """Rename a column to any name. If another one has that name, it is dropped. The option may forget former names."""
    number = chance.choice(list(columns))
    name = chance.choice([name for name in "abcdefg" if name != columns[number][0]])
    others = {other: names[: chance.choice([1, 9])] for other, names in columns.items() if names[0] != name}
    renamed = {other: [one for one in names if one != name] for other, names in others.items()}
    return renamed | {number: [name, *(one for one in others[number] if one != name)]}


@pytest.mark.parametrize(
    ("narrow", "wide", "values", "expected"),
    [
        ("INTEGER", "BIGINT", [7, 2**31, None], [7, None]),
        ("TINYINT", "FLOAT", [7.0, 7.5, 300.0], [7]),
        ("BIGINT", "DOUBLE", [-7.0, 7.5, 1e19, float("nan")], [-7]),
        ("FLOAT", "DOUBLE", [0.5, 1e300], [0.5]),
        ("DECIMAL(4,1)", "DECIMAL(9,1)", ["1.5", "12345.6"], [Decimal("1.5")]),
        ("STRUCT(x INTEGER)", "STRUCT(x DOUBLE)", [{"x": 7.0}, {"x": 7.5}], [{"x": 7}]),
    ],
)
def test_undo_of_a_widening_keeps_the_values_that_fit(narrow, wide, values, expected):
    deployment = Deployment(f"CREATE TABLE t (id INT, a {narrow})")
    snapshot = deployment.take_snapshot()
    deployment.edit(f"CREATE TABLE t (id INT, a {wide})")
    deployment.publish([{"id": number, "a": value} for number, value in enumerate(values)])

    deployment.undo(snapshot)

    assert [row["a"] for row in deployment.read()] == expected


def test_log_restores_the_digits_that_an_earlier_type_has_lost():
    deployment = Deployment("CREATE TABLE t (id BIGINT)")
    deployment.publish([{"id": 2**24 + 1}])
    deployment.edit("CREATE TABLE t (id FLOAT)")
    assert deployment.edit("CREATE TABLE t (id DOUBLE)", "log").displaced_rows == 1
    assert deployment.read() == [{"id": 2**24 + 1}]


@pytest.mark.parametrize("source", ["files", "log"])
@pytest.mark.parametrize(
    ("before", "after", "value", "texts", "altered"),
    [
        ("BIGINT[]", "DOUBLE[]", [2**53 + 1], ["[9007199254740992.0]"], 1),
        ("INT[]", "TINYINT[]", [1, 300], [], 0),
        ("STRUCT(p INT, q INT)", "STRUCT(p INT)", {"p": 1, "q": 2}, ["{'p': 1}"], 1),
        ("STRUCT(p INT)", "STRUCT(q INT)", {"p": 1}, [], 0),
        ("TIMESTAMP", "TIMESTAMP(0)", "2026-01-01 10:00:00.6", ["2026-01-01 10:00:01"], 1),
        ("TIMESTAMP", "TIMESTAMPTZ", "2026-01-01 10:00:00", ["2026-01-01 10:00:00+00:00"], 0),
        ("DECIMAL(4, 1)", "DECIMAL(6, 2)", "1.5", ["1.50"], 0),
        ("BLOB", "VARCHAR", "ü".encode(), ["ü"], 0),
        ("VARCHAR", "UUID", "none", [], 0),
        ("VARCHAR", "JSON", "[1, 2]", ["[1, 2]"], 0),
        ("INT", "DATE", 7, [], 0),
        ("MAP(VARCHAR, INT)", "MAP(VARCHAR, SMALLINT)", {"k": 1}, ["[('k', 1)]"], 0),
    ],
)
def test_renamed_column_gets_another_type(source, before, after, value, texts, altered):
    deployment = Deployment(f"CREATE TABLE t (id INT, a {before})")
    deployment.publish([{"id": 1, "a": value}])
    deployment.store()
    counts = deployment.edit(f"CREATE TABLE t (id INT, b {after}) WITH (renamed_from = {{'b': 'a'}})", source)
    assert [str(row["b"]) for row in deployment.read()] == texts
    assert (counts.invalid_rows.total(), counts.altered_values["b"]) == (1 - len(texts), altered)


def test_stored_rows_get_the_same_defaults_as_records():
    deployment = Deployment("CREATE TABLE t (id INT)")
    deployment.publish([{"id": 1}])
    deployment.store()
    deployment.edit(
        """CREATE TABLE t (id INT, a TEXT[] NOT NULL DEFAULT ['ü'], b BLOB DEFAULT '\\xff', c INTERVAL DEFAULT '1 day',
        d TIMESTAMPTZ DEFAULT '2026-01-01', e BOOL DEFAULT false, f STRUCT(p INT) DEFAULT {'p': 1}, g FLOAT DEFAULT 0.1)"""
    )
    deployment.publish([{"id": 1}])
    deployment.store()
    old_row, new_row = deployment.read()
    assert old_row == new_row


def test_late_older_version_does_not_replace_a_removed_row():
    sql = "CREATE TABLE t (id INT PRIMARY KEY, v INT, a INT {}) WITH (version = 'v')"
    deployment = Deployment(sql.format(""))
    deployment.publish([{"id": 1, "v": 2, "a": -20}])
    deployment.store()
    deployment.edit(sql.format("CHECK (a >= 0)"))
    deployment.publish([{"id": 1, "v": 1, "a": 20}])
    deployment.store()
    assert deployment.read() == []


@pytest.mark.parametrize("source", ["files", "log"])
def test_rows_that_become_repetitions_are_counted(source):
    deployment = Deployment("CREATE TABLE t (id INT)")
    deployment.publish([{"id": number % 2} for number in range(5)])
    deployment.store()
    assert deployment.edit("CREATE TABLE t (id INT) WITH (identity = 'id')", source).displaced_rows == 3


def test_values_of_a_column_that_was_renamed_without_the_option_can_still_follow():
    deployment = Deployment("CREATE TABLE t (id INT, a INT)")
    deployment.publish([{"id": 1, "a": 1}])
    deployment.store()
    deployment.edit("CREATE TABLE t (id INT, b INT)")
    deployment.publish([{"id": 2, "b": 2}])
    deployment.edit("CREATE TABLE t (id INT, b INT) WITH (renamed_from = {'b': 'a'})")
    assert [row["b"] for row in deployment.read()] == [1, 2]


@pytest.mark.parametrize(
    "sql", ["CREATE TABLE t (a INT, b INT) WITH ({})", "CREATE MATERIALIZED VIEW v WITH ({}) AS SELECT 1 AS a, 2 AS b"]
)
@pytest.mark.parametrize(
    ("value", "problem"),
    [
        ("'x'", "renamed_from is 'x'"),
        ("{'c': 'x'}", "there is no column c"),
        ("{'x': 'a'}", "a is both a column and an old name"),
        ("{'a': 'x', 'b': 'x'}", "x is given twice"),
        ("{'a': 1}", "the old name of a is 1"),
    ],
)
def test_mistaken_renames_are_refused(sql, value, problem):
    with pytest.raises(PipelineError, match=problem):
        Catalog([Declaration.from_sql(sql.format(f"renamed_from = {value}"))])


def test_renames_are_guessed_by_type_and_name():
    dropped = {"low": "INT", "high": "INT", "note": "VARCHAR"}
    assert guess_renames(dropped, {"highest": "INT", "lowest": "INT"}) == {"low": "lowest", "high": "highest"}


def test_erasure_under_a_former_name_still_removes_rows():
    deployment = Deployment("CREATE TABLE t (id INT, buyer TEXT)")
    deployment.publish([{"id": 1, "buyer": "a"}, {"id": 2, "buyer": "b"}])
    deployment.edit("CREATE TABLE t (id INT, customer TEXT) WITH (renamed_from = {'customer': 'buyer'})")
    mark = ErasureMark.of("buyer", ["a"])
    part = BatchSlice(np.zeros(0, np.int64), 0, 0, 0, 0, first_record=0, last_record=0, erasure=mark, refreshes={})
    list(apply_slices(deployment.partition.table, mock.MagicMock(batch=mock.Mock(unpacked=None)), [part]))
    assert deployment.read() == [{"id": 2, "customer": "b"}]


WITH_IDENTITY = "CREATE TABLE t (id INT, a INT) WITH (identity = 'id')"
WITHOUT_IDENTITY = "CREATE TABLE t (id INT, a INT)"


@pytest.mark.parametrize("sql", [WITH_IDENTITY, WITHOUT_IDENTITY])
@pytest.mark.parametrize("seed", [*range(8), *mark_as_trials(*range(8, 60))])
def test_no_rebuild_revives_deleted_events(sql, seed):
    chance = random.Random(seed)
    deployment = Deployment(sql)
    expected = []
    for step in range(5):
        rows = [{"id": chance.randrange(9), "a": chance.randrange(3)} for _ in range(8)]
        deployment.publish(rows)
        for row in rows:
            if "identity" not in sql or row["id"] not in dict(expected):
                expected.append((row["id"], row["a"]))
        if step == 0 and seed % 2:
            deployment.renumber()
        value = chance.randrange(3)
        deployment.delete(f"a = {value}")
        expected = [row for row in expected if row[1] != value]
        if step == 3 or chance.random() < 0.7:
            deployment.store()
        if chance.random() < 0.5:
            deployment.log_start = chance.randint(deployment.log_start, deployment.partition.next_offset)
        deployment.edit(sql if step < 3 else sql.replace("a INT", "a DOUBLE"), "log")
        assert sorted(tuple(row.values()) for row in deployment.read()) == sorted(expected)


@pytest.mark.parametrize("sql", [WITHOUT_IDENTITY, "CREATE TABLE t (id INT PRIMARY KEY, a INT)"])
def test_repetitions_of_deleted_events_do_not_count_under_other_keys(sql):
    deployment = Deployment(WITH_IDENTITY)
    deployment.publish([{"id": 1, "a": 9}, {"id": 1, "a": 9}, {"id": 2, "a": 0}])
    deployment.delete("a = 9")
    deployment.store()
    for _ in range(2):
        deployment.edit(sql, "log")
        assert deployment.read() == [{"id": 2, "a": 0}]


def test_edit_is_refused_until_a_deletion_that_it_would_break_is_stored():
    deployment = Deployment(WITH_IDENTITY)
    deployment.publish([{"id": 1, "a": 9}] * 2)
    deployment.delete("a = 9")
    with pytest.raises(ChangeError, match=r"no checkpoint of table t has the DELETE at t\[0\]@2"):
        deployment.edit(WITHOUT_IDENTITY, "log")


@pytest.mark.parametrize("source", ["files", "log"])
def test_column_that_is_renamed_from_a_dropped_one_gets_its_values(source):
    deployment = Deployment("CREATE TABLE t (id INT, note VARCHAR)")
    deployment.publish([{"id": 1, "note": "old"}])
    deployment.store()
    deployment.edit("CREATE TABLE t (id INT)")
    deployment.edit("CREATE TABLE t (id INT, remark VARCHAR) WITH (renamed_from = {'remark': 'note'})", source)
    assert deployment.read() == [{"id": 1, "remark": "old"}]
