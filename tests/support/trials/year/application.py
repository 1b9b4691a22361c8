"""``buildings.sql`` as it grows in the course of a year, and what plain DuckDB returns for it."""

import re
from collections.abc import Collection, Mapping, Sequence

import duckdb
import pyarrow as pa

from support.all_tables import Event
from support.trials.report import ROOT

BUILDINGS = (ROOT / "tests" / "bench" / "buildings.sql").read_text()
# These have a key for each device of the fleet.
INSPECTIONS = """
CREATE TABLE inspections (device VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, defects BIGINT NOT NULL)
WITH (key = 'device', time = 'event_time', identity = 'device, event_time');

CREATE MATERIALIZED VIEW device_defects AS
SELECT device, count(*) AS inspections, sum(defects)::BIGINT AS defects, max(defects) AS worst FROM inspections GROUP BY device;

CREATE MATERIALIZED VIEW building_defects AS
SELECT building, worst, count(*) AS devices, sum(defects)::BIGINT AS defects
FROM device_defects JOIN devices USING (device) GROUP BY ALL;
"""
FIRST_DECLARATIONS = BUILDINGS + INSPECTIONS
MAX_DEFECTS = 9
# It removes a fifth of the inspections.
MISTAKEN_MAX_DEFECTS = 7
# Snapshots expire with the shortest retention. So the trial only shortens this one after its undo.
FIRST_RETENTION = "retention = '1 day'"
LATER_TABLES = f"""
CREATE TABLE transfers (payer VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, payee VARCHAR NOT NULL, cents BIGINT NOT NULL)
WITH (key = 'payer', time = 'event_time', identity = 'payer, event_time', {FIRST_RETENTION});

CREATE TABLE repairs (ticket VARCHAR PRIMARY KEY, revision BIGINT NOT NULL, is_done BOOLEAN NOT NULL)
WITH (version = 'revision');

CREATE TABLE visits (person VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, building VARCHAR NOT NULL, floors BIGINT)
WITH (key = 'person', time = 'event_time', identity = 'person, event_time');
"""
LATER_VIEWS = """
CREATE MATERIALIZED VIEW accounts AS
SELECT account, sum(cents)::BIGINT AS cents
FROM (SELECT payer AS account, -cents AS cents FROM transfers UNION ALL SELECT payee, cents FROM transfers) GROUP BY account;

CREATE MATERIALIZED VIEW balance AS SELECT sum(cents)::BIGINT AS total FROM accounts;

CREATE MATERIALIZED VIEW unbalanced WITH (alert = true) AS SELECT total FROM balance WHERE total <> 0;

CREATE MATERIALIZED VIEW payer_minute AS
SELECT payer, date_trunc('minute', event_time) AS minute, count(*) AS transfers, median(cents) AS typical
FROM transfers GROUP BY ALL;

CREATE MATERIALIZED VIEW open_repairs WITH (key = '') AS SELECT ticket FROM repairs WHERE NOT is_done;

CREATE MATERIALIZED VIEW offline WITH (alert = true) AS
SELECT device, max(event_time) AS seen FROM readings GROUP BY device HAVING seen < now() - INTERVAL 3 MINUTE;

CREATE MATERIALIZED VIEW visitors AS
SELECT building, person, count(*) AS visits, max(list_sum(range(floors)))::BIGINT AS stairs FROM visits GROUP BY ALL;
"""
ADDED_VIEW = """
CREATE MATERIALIZED VIEW state_hour AS
SELECT state, date_trunc('hour', event_time) AS hour, count(*) AS readings, max(power) AS power FROM readings GROUP BY ALL;
"""
# They read all rows that the resize has moved.
VIEWS_AFTER_RESIZE = """
CREATE MATERIALIZED VIEW building_states AS
SELECT building, state, count(*) AS readings FROM readings JOIN devices USING (device) GROUP BY ALL;

CREATE MATERIALIZED VIEW repair_revisions AS SELECT revision, count(*) AS tickets FROM repairs GROUP BY revision;
"""
ERASED_PERSON = "erased-person"
# A list of so many numbers exceeds the limit of a row.
TOO_MANY_FLOORS = 1_000_000_000
# By table: which of its distinct records count.
_CURRENT_ROWS = {
    "repairs": "QUALIFY revision = max(revision) OVER (PARTITION BY ticket)",
    "visits": f"WHERE person <> '{ERASED_PERSON}' AND floors < {TOO_MANY_FLOORS}",
}
_VIEW = re.compile(r"CREATE MATERIALIZED VIEW (?P<name>\w+) (?:WITH \(.*?\) )?AS\s(?P<select>[^;]+);")


def find_statement(declarations: str, view: str) -> str:
    """Return the text that declares a view."""
    return next(match[0] for match in _VIEW.finditer(declarations) if match["name"] == view)


def compute_expected(
    declarations: str, events: Mapping[str, Sequence[Event]], names: Collection[str]
) -> dict[str, pa.Table]:
    """Return the rows of some views, without any code of fluvial. They may only read each other and the tables in ``events``."""
    with duckdb.connect() as database:
        database.execute("SET TimeZone = 'UTC'")
        for table, records in events.items():
            database.register("records", pa.Table.from_pylist(list(records)))
            distinct = "SELECT DISTINCT * REPLACE (epoch_ms(event_time)::TIMESTAMPTZ AS event_time) FROM records"
            database.execute(f"CREATE TABLE {table} AS FROM ({distinct}) {_CURRENT_ROWS.get(table, '')}")
        database.execute("ALTER TABLE devices DROP event_time")
        views = {name: select for name, select in _VIEW.findall(declarations) if name in names}
        for name, select in views.items():
            database.execute(f"CREATE TABLE {name} AS {select}")
        return {name: database.table(name).to_arrow_table() for name in views}
