"""The tables of a PostgreSQL database work, or get all their edits in one run. Nothing is ignored silently."""

import re
from pathlib import Path

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError, SchemaError
from fluvial.settings import load_settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_undeployed_catalog
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.plan.views.table_schemas import table_schema
from fluvial.testing import run

DUMP = Path(__file__).with_name("pg_dump.sql").read_text()
# What the errors ask for.
EDITS = {
    r"(?s)CREATE DOMAIN.*?;": "",
    r"author public.email": "author text",
    r" +total numeric.*\n": "",
    r"\nWITH \(fillfactor='80'\)": "",
    r" inet": " VARCHAR",
    r"(?s)CREATE TABLE public.visits_2026.*?;|ALTER TABLE ONLY public.visits ATTACH.*?;": "",
}


def edit_dump():
    text = DUMP
    for pattern, replacement in EDITS.items():
        text = re.sub(pattern, replacement, text)
    return text


def list_problems(text):
    with pytest.raises(PipelineError) as raised:
        Catalog([Declaration.from_sql(text, "t.sql")])
    return str(raised.value).splitlines()


def find_word(text, message):
    """Return the word at the place that a message names."""
    line, column = map(int, message.split(":")[1:3])
    return re.match(r"\w+|.", text.splitlines()[line - 1][column - 1 :])[0]


def read_table(text):
    [table] = Declaration.from_sql(text).tables
    return table


def test_dump_gets_all_its_edits_at_once():
    problems = list_problems(DUMP)
    assert [find_word(DUMP, problem) for problem in problems] == [
        *("CREATE", "GENERATED", "fillfactor", "inet", "inet", "ALTER")
    ]
    assert problems[1].endswith("write ((quantity)::numeric * price) AS total in a view")


def test_edited_dump_warns_about_all_that_is_not_enforced():
    text = edit_dump()
    warnings = Catalog([Declaration.from_sql(text, "t.sql")]).notices
    assert sorted(find_word(text, warning) for warning in warnings) == sorted(
        ["email", "nextval", "now", "UNIQUE", "rate", "channel", "GENERATED", "gen_random_uuid", "UNIQUE", "FOREIGN"]
    )


def test_edited_dump_has_its_keys_defaults_and_checks():
    view = "CREATE MATERIALIZED VIEW v AS SELECT id, status, channel, quantity, rate::VARCHAR AS rate FROM orders"
    declaration = Declaration.from_sql(edit_dump() + view)
    order = {"id": 1, "customer_id": 7, "placed": "2026-03-01 10:00:00"}
    rows = run(declaration, {"orders": [order, order | {"quantity": 2}]}).tables["v"]
    assert rows == [{"id": 1, "status": "new", "channel": "web", "quantity": 2, "rate": "0.190"}]
    for wrong in (
        {"channel": "fax"},
        {"price": -1},
        {"quantity": 0},
        {"status": "shipped"},
        {"placed": "2019-01-01 10:00"},
    ):
        with pytest.raises(SchemaError, match="fails CHECK"):
            run(declaration, {"orders": [order | wrong]})


def test_each_mistake_is_reported_once_and_causes_no_others():
    text = """
        CREATE TYPE point AS (x INT);
        CREATE TABLE a (
            id INT PRIMARY KEY, seen TIMESTAMPZ DEFAULT '2026-01-01' CHECK (seen > '2020-01-01'), place point,
            size INT DEFAULT 'big' CHECK (sise > 0), name TEXT COLLATE "de_DE" CHECK (name < now()::TEXT)
        ) WITH (time = 'seen', versoin = 'size', deleted = 'name');
        INSERT INTO a VALUES (1);
        CREATE TABLE b (id INT other INT, PRIMARY KEY (other)) WITH (key = 'other', identity = 'id')
        CREATE MATERIALIZED VIEW v WITH (alrt = true, kee = 'id') AS SELECT id size other FROM a;
        CREATE TABLE "c d" (id INT, ID INT, t DATE) WITH (time = 't', retention = '1 day');
    """
    assert [find_word(text, problem) for problem in list_problems(text)] == [
        *("(", "TIMESTAMPZ", "'", "sise", "COLLATE", "now", "versoin", "'", "INSERT", "INT", "'"),
        *("CREATE", "alrt", "kee", "other", '"', "ID", "'"),
    ]


def test_each_invalid_view_is_reported_once_and_its_readers_never():
    text = """
        CREATE TABLE t (a INT);
        CREATE MATERIALIZED VIEW early_reader AS SELECT a FROM misspelled JOIN by_chance USING (a);
        CREATE MATERIALIZED VIEW misspelled AS SELECT b FROM t;
        CREATE MATERIALIZED VIEW by_chance AS SELECT a, random() FROM t;
        CREATE MATERIALIZED VIEW late_reader AS FROM by_chance;
        CREATE MATERIALIZED VIEW valid AS FROM t;
        CREATE MATERIALIZED VIEW no_source AS FROM vallid;
        CREATE MATERIALIZED VIEW hen AS FROM egg;
        CREATE MATERIALIZED VIEW egg AS FROM hen;
        CREATE VIEW saved AS SELECT c FROM t;
        CREATE MATERIALIZED VIEW saved_reader AS FROM saved;
        CREATE VIEW unread AS SELECT d FROM valid;
    """
    problems = list_problems(text)
    assert [find_word(text, problem) for problem in problems] == ["b", "random", "vallid", "hen", "c", "d"]
    assert problems[2].endswith("did you mean valid?")


def test_mistakes_of_all_files_are_reported_together(tmp_path):
    paths = [tmp_path / "b.sql", tmp_path / "a.sql"]
    for path in paths:
        path.write_text("CREATE TABLE t (a inet, b money)")
    with pytest.raises(PipelineError) as raised:
        load_undeployed_catalog(load_settings({"worker.declarations": ", ".join(map(str, paths))}))
    places = [problem.message.partition(": ")[0] for problem in raised.value.problems]
    assert places == [f"{path}:1:{column}" for path in paths for column in (19, 27)]
    assert raised.value.hint == "correct these 4 problems"


@pytest.mark.parametrize(
    ("written", "plain", "warning"),
    [
        ("VARCHAR(5)", "VARCHAR", "TEXT CHECK (length(a) <= 5)"),
        ("char", "VARCHAR", "<= 1"),
        ("character varying(5)[]", "VARCHAR[]", "does not limit the length"),
        ("NUMERIC", "DECIMAL(18, 3)", "DECIMAL(18, 3)"),
        ("STRUCT(b NUMERIC)", "STRUCT(b DECIMAL(18, 3))", "DECIMAL(18, 3)"),
        ("float", "REAL", "write DOUBLE"),
        ("STRUCT(b float[])", "STRUCT(b REAL[])", "write DOUBLE"),
        ("STRUCT(float REAL)", "STRUCT(float FLOAT4)", None),
        ("float(53)", "DOUBLE", None),
        ("TIMESTAMP(4)", "TIMESTAMP", "keeps microseconds"),
        ("INT REFERENCES other (id) ON DELETE SET NULL", "INT", "not enforced"),
        ("INT UNIQUE", "INT", "not enforced"),
        ("serial", "INT NOT NULL", "write INTEGER NOT NULL"),
        ("DATE DEFAULT current_date + 1", "DATE", "gets null"),
        ("TIMESTAMPTZ NOT NULL DEFAULT ago(INTERVAL 1 DAY)", "TIMESTAMPTZ NOT NULL", "is rejected"),
        ("UUID DEFAULT public.uuid_generate_v4()", "UUID", "a retry"),
        ("timestamp(6) with time zone", "TIMESTAMPTZ", None),
        ("TIMESTAMPTZ(6) DEFAULT NULL NULL", "TIMESTAMPTZ", None),
        ('jsonb COLLATE "C"', "JSON", None),
        ("INT, UNIQUE (a, id)", "INT", None),
    ],
)
def test_column_is_stored_like_a_plain_one(written, plain, warning):
    table, plain_table = (read_table(f"CREATE TABLE t (id INT PRIMARY KEY, a {text})") for text in (written, plain))
    assert table_schema(table) == table_schema(plain_table)
    assert TableStep(table).declaration_digest == TableStep(plain_table).declaration_digest
    assert [warning in str(one) for one in table.warnings] == [True] * bool(warning)


def test_database_of_change_data_enforces_its_own_constraints():
    columns = "id serial PRIMARY KEY, name VARCHAR(5) UNIQUE REFERENCES other, seen TIMESTAMPTZ DEFAULT now()"
    assert not read_table(f"CREATE TABLE t ({columns}) WITH (external = 'x', format = 'debezium')").warnings


def test_changed_constraint_changes_the_digest_but_formatting_does_not():
    def digest(column):
        return TableStep(read_table(f"CREATE TABLE t (b TEXT, a {column})")).digest

    columns = ["TIME", "TIME(0)", "TIME DEFAULT '10:00'", "TIME DEFAULT '11:00'", "TIME CHECK (b <> 'x y')"]
    assert len(set(map(digest, [*columns, "TIME CHECK (b <> 'xy')"]))) == 6
    assert digest("TIME CONSTRAINT named CHECK ((b<>'x y' /* why */))") == digest(columns[-1])
