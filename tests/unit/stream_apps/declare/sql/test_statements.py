"""What SQL texts and files declare."""

import pytest

from fluvial import Declaration, External
from fluvial.errors import PipelineError, SettingsError
from fluvial.settings import settings_from
from fluvial.stream_apps.declare.sql.definitions import SqlColumn
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog

TABLE = (
    "CREATE TABLE r (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE) WITH (key = 'meter', time = 't');\n"
)
TEXT = TABLE + "CREATE MATERIALIZED VIEW v AS FROM r -- only one\nWHERE meter = 'Zähler;\u00a01'"


def plan(select):
    return Catalog([Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW v AS {select}")]).views[0]


def load(path, given=()):
    return load_catalog(settings_from({"worker.shipped": False, "worker.declarations": str(path)}), given)


def test_changing_table_has_its_names_as_they_are_declared():
    [table] = Declaration.from_sql(
        """create table if not exists "Prices" (Day date, "order" int8, /* ; */ key numeric(9, 2) not null, gone bool,
        constraint one primary key (DAY, "ORDER") not enforced) with ('version' = 'KEY', Deleted = gone)"""
    ).tables
    assert table.name == "Prices"
    assert table.columns[1:3] == (SqlColumn("order", "BIGINT", False), SqlColumn("key", "DECIMAL(9,2)", False))
    assert (table.primary_key, table.key, table.version, table.deleted) == (("Day", "order"), None, ("key",), "gone")


@pytest.mark.parametrize(
    ("options", "key", "identity"),
    [
        ("", None, ()),
        ("identity = 't, id'", "id", ("t", "id")),
        ("identity = 't'", None, ("t",)),
        ("key = 'meter', identity = ['id']", "meter", ("meter", "id")),
    ],
)
def test_record_key_belongs_to_the_identity(options, key, identity):
    text = f"CREATE TABLE r (meter TEXT, t TIMESTAMPTZ, id INT) WITH (time = 't', {options})"
    [table] = Declaration.from_sql(text).tables
    assert (table.key, table.identity) == (key, identity)


def test_external_table_has_the_options_of_external():
    [table] = Declaration.from_sql(
        """CREATE TABLE r (id INT PRIMARY KEY, floor INT) WITH (external = 'a.b', format = 'AVRO', fields = {'ID': '$key'},
        constants={'floor':-1}, where = {'type': ['it''s', 2], 'is.paid': true}, nulls = [$$n/a$$])"""
    ).tables
    where = {"type": ("it's", 2), "is.paid": True}
    assert table.source == External(
        "a.b", "avro", fields={"id": "$key"}, constants={"floor": -1}, where=where, nulls=("n/a",)
    )


def test_statements_may_be_in_any_order_and_in_several_texts():
    views = """CREATE MATERIALIZED VIEW busy WITH (key = 'METER') AS FROM "COUNTS";
    CREATE MATERIALIZED VIEW counts AS SELECT meter, count(*) FROM R GROUP BY ALL WITH (key = '')"""
    busy, counts = Catalog([Declaration.from_sql(views), Declaration.from_sql(TABLE)]).views
    assert busy.upstream == (counts.declared,)
    assert [column.name for column in busy.columns] == ["meter", "count_star()"]
    assert (busy.key, counts.key) == (("meter",), ())


@pytest.mark.parametrize(
    "select",
    [
        "SELECT meter, TIME_BUCKET(INTERVAL 7 HOUR, t) AS h, COUNT(*), MEDIAN(power::INT) FROM r GROUP BY ALL",
        "SELECT LAG(power, 7) OVER (PARTITION BY meter ORDER BY t DESC) AS a, t::DATE AS d, EXTRACT(EPOCH FROM t) AS y FROM r",
        "SELECT MAX(COLUMNS('power')) FROM r WHERE CAST(power AS DECIMAL(9, 2)) > 7 AND t > TIMESTAMPTZ '2026-01-01'",
    ],
)
def test_only_the_meaning_decides_the_digest(select):
    digest = plan(select).digest
    assert plan(select.lower().replace(" ", " /* a */\n\t-- b\n")).digest == digest
    assert plan(select.replace("7", "8")).digest != digest


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\r"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_file_is_read_however_it_was_saved(tmp_path, encoding, newline):
    path = tmp_path / "Views.SQL"
    path.write_text(TEXT, encoding, newline=newline)
    [view] = load(path, [Declaration.from_sql(TEXT)]).views
    assert view.declared.select.endswith("\nWHERE meter = 'Zähler;\u00a01'")


def test_unreadable_file_is_refused(tmp_path):
    path = tmp_path / "views.sql"
    with pytest.raises(SettingsError, match="No such file"):
        load(path)
    path.write_text(TEXT, "latin-1")
    with pytest.raises(PipelineError, match=r"views.sql:3:17: this character is not UTF-8"):
        load(path)
    with pytest.raises(PipelineError, match="read_text"):
        Declaration.from_sql("views.sql")
