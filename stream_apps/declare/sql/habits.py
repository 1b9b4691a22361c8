"""What users of Flink, PostgreSQL, MySQL, ksqlDB and RisingWave write out of habit, and what to write here.

Each table maps a regular expression to the hint of an error. The expression matches tokens in upper case, with spaces between
them. Habits only explain errors: valid SQL is never searched.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fluvial.base.formats.duckdb_extensions import GEOGRAPHY_HINT
from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token

_LONGEST_PATTERN_TOKENS = 6
_TUMBLE = "group by time_bucket(INTERVAL 1 HOUR, event_time), or by window_start of tumble(events, event_time, INTERVAL 1 HOUR)"
_HOP = "write FROM hop(events, event_time, INTERVAL 1 HOUR, INTERVAL 5 MINUTE), size first, and group by window_start"
_SESSION = "write FROM session(events, key, event_time, INTERVAL 30 MINUTE), and group by the key and window_start"
_EXTERNAL = "read another system's topic with external = 'topic', format = 'json'; the brokers are a setting"
_NO_WATERMARK = "remove it, and name the time in WITH (time = '…'); no event is too late for a view"

STATEMENT_HABITS = {
    r"CREATE (OR REPLACE )?TEMP\w* (VIEW|MACRO|FUNCTION)": "remove TEMPORARY: all that a file declares stays",
    r"CREATE (OR REPLACE )?RECURSIVE VIEW": "write CREATE VIEW name AS WITH RECURSIVE …",
    r"CREATE (OR REPLACE )?(STREAM|SOURCE)": "write CREATE TABLE name (…) WITH (key = '…', time = '…')",
    r"CREATE SINK": "remove it: each view is written to Cassandra",
    r"CREATE (OR REPLACE )?(CONSTRAINT )?(TRIGGER|RULE|PROCEDURE)": "remove it, and derive the rows in a view",
    r"CREATE POLICY": "remove it; API keys decide who reads and writes",
    r"INSERT|COPY|UPDATE|DELETE": "send rows with `fluvial import`, or derive them with CREATE MATERIALIZED VIEW",
    r"DROP TABLE IF EXISTS|(UN)?LOCK TABLES": "remove it; `mysqldump --no-data --compact` writes only the tables",
    r"USE|CREATE DATABASE": "remove it: tables and views have no schema",
    r"ALTER|DROP": "edit the CREATE statement, then run `fluvial plan`",
    r"REFRESH": "remove it: workers keep views up to date",
    r"SET": "remove it; times are in UTC unless a view says AT TIME ZONE",
    r"SELECT|WITH|FROM": "begin with CREATE MATERIALIZED VIEW name AS, or ask once with `fluvial sql`",
    r"#|//": "begin a comment with --",
}
COLUMN_HABITS = {
    r"WATERMARK FOR": _NO_WATERMARK,
    r"EXCLUDE (USING|\()": "remove it; a view with a self-join can find such rows",
    r"LIKE(?= \S+ (INCLUDING|EXCLUDING))": "list the columns",
}
CONSTRAINT_HABITS = {
    r"AS|GENERATED": "compute the column in a view",
    r"AUTOINCREMENT": "remove it, and send the value",
    r"KEY": "name the record key in WITH (key = '…')",
    r"METADATA|HEADER|HEADERS": "an external table reads these with fields = {'column': '$timestamp'}",
}
CLAUSE_HABITS = {
    r"AS": "a query is declared with CREATE MATERIALIZED VIEW name AS …",
    r"INHERITS|PARTITION OF": "list all columns in one table, and remove the others",
    r"APPEND ONLY": "remove it: a table without a PRIMARY KEY is append-only",
    r"(ROW )?FORMAT|FROM KAFKA|ENGINE(?=( =)? KAFKA)": _EXTERNAL,
    r"ENGINE": "remove it with its options; a PRIMARY KEY makes rows replace each other",
    r"(PARTITION|PARTITIONED|DISTRIBUTED) BY": "name the record key in WITH (key = '…')",
}
TYPE_HABITS = {
    r"TIMESTAMP_LTZ|WITH LOCAL|DATETIME64": "write TIMESTAMPTZ",
    r"ARRAY|MULTISET|LIST": "write a list as VARCHAR[]",
    r"(MAP|ROW|STRUCT) <": "use parentheses: MAP(VARCHAR, DOUBLE) or STRUCT(x DOUBLE, y DOUBLE)",
    r"INET|CIDR|MACADDR8?|CITEXT|XML|TSVECTOR|LTREE|NAME|\w+RANGE": "write VARCHAR",
    r"GEOMETRY|GEOGRAPHY|POINT|POLYGON": GEOGRAPHY_HINT,
    r"HSTORE": "write MAP(VARCHAR, VARCHAR)",
    r"JSONB": "write JSON",
    r"UNSIGNED|ZEROFILL": "remove UNSIGNED and ZEROFILL; a CHECK can reject negative numbers",
    r"(FLOAT|DOUBLE|PRECISION|REAL) \( \d+ ,": "write DOUBLE, or DECIMAL with these digits",
    r"SET \(": "write VARCHAR, and split it with string_split(…, ',') in a view",
    r"CHARSET": "remove the character set: all texts are UTF-8",
    r"INVISIBLE": "remove INVISIBLE",
    r"BYTES": "write BLOB",
    r"MONEY|NUMBER": "write DECIMAL(18, 2)",
}
# These keys are patterns for the names of options.
OPTION_HABITS = {
    r"connector|(kafka_)?topic|properties\..*": _EXTERNAL,
    r"(value|key)[._]format": "write format = 'json', 'avro', 'protobuf' or 'debezium', together with external",
    r"scan\.startup\.mode": "write start = 'earliest' or 'latest', together with external",
    r"timestamp|event_time|rowtime": "write time = '…'",
    r"watermark|lateness|grace": _NO_WATERMARK,
    r"retention.+|ttl": "write retention = '90 days'; how long Kafka keeps records is a setting",
    r"target_lag|refresh(_interval|_every)?|freshness": "give a view lag = '30 seconds'",
    r"partitions|replicas": "remove it: that is a setting",
    r"(order|sort|cluster)(ed|ing)?_?(by|order|key)|sort|clustering": "give a view order = 'a DESC, b'",
    r"fillfactor|oids|(toast\.)?autovacuum_.*": "remove it: that is how PostgreSQL stores a table",
    r"primary_key": "write PRIMARY KEY (…) after the columns",
}
QUERY_HABITS = {
    r"EMIT (CHANGES|FINAL|ON)|WITH (NO )?DATA(?= ;)": "remove it: rows are updated whenever their input changes",
    r"WINDOW TUMBLING|TUMBLE_(START|END)(?= \()|TUMBLE(?= \( (TABLE|\S+ , INTERVAL))": _TUMBLE,
    r"WINDOW HOPPING|HOP_(START|END)(?= \()|HOP(?= \( (TABLE|\S+ , INTERVAL))": _HOP,
    r"WINDOW SESSION|SESSION_(START|END)(?= \()|SESSION(?= \( (TABLE|\S+ , INTERVAL))": _SESSION,
    r"CUMULATE(?= \()": f"{_TUMBLE}, and add up with sum(…) OVER (PARTITION BY day ORDER BY hour)",
    r"FOR SYSTEM_TIME": "use ASOF JOIN for the version at an event's time, or JOIN for the current row",
    r"WITHIN(?= [\d(])": "write ON … AND b.event_time BETWEEN a.event_time AND a.event_time + INTERVAL 1 HOUR",
    r"MATCH_RECOGNIZE": "compare neighbouring events with lag() and lead()",
    r"LATERAL (TABLE|VIEW)|EXPLODE(?= \()": "write FROM events, unnest(tags) AS u(tag)",
    r"PIVOT": "the columns of a view are fixed: list the values, as in ON state IN ('on', 'off')",
    r"SELECT TOP(?= \d)": "write ORDER BY … LIMIT 10",
}
# For a name that the binder does not know.
NAME_HABITS = {
    r"PROCTIME|ROWTIME": "use the table's time column",
    r"WINDOW_?(START|END)|DATE_BIN": f"{_TUMBLE}, or read from hop(…) or session(…)",
    r"(LATEST|EARLIEST)_BY_OFFSET": "write arg_max(value, event_time) or arg_min(value, event_time)",
    r"COLLECT(_LIST|_SET)?": "write list(value ORDER BY …)",
    r"COUNT_DISTINCT": "write count(DISTINCT value)",
    r"TO_CHAR|DATE_FORMAT|TIMESTAMPTOSTRING": "write strftime(event_time, '%Y-%m-%d')",
    r"TIMESTAMPDIFF": "write date_diff('second', earlier, later)",
    r"NVL": "write coalesce(value, other)",
}


@dataclass(frozen=True, slots=True)
class Habit:
    """Words of another dialect, where they stand, and what to write instead."""

    words: str
    location: Location
    hint: str


def match_habit(tokens: Sequence[Token], habits: Mapping[str, str]) -> Habit | None:
    """Return the habit with which some tokens begin."""
    words = "".join(f"{token.word} " for token in tokens[:_LONGEST_PATTERN_TOKENS])
    for pattern, hint in habits.items():
        if match := re.match(f"({pattern}) ", words):
            return Habit(match[1].removesuffix(" ("), tokens[0].location, hint)
    return None


def find_habit(tokens: Sequence[Token], habits: Mapping[str, str]) -> Habit | None:
    """Return the first habit anywhere in some tokens."""
    return next(filter(None, (match_habit(tokens[start:], habits) for start in range(len(tokens)))), None)


def refuse_habit(cursor: Cursor, habits: Mapping[str, str]) -> None:
    """Raise a `PipelineError` if a habit comes next."""
    if habit := match_habit([cursor.peek(distance) for distance in range(_LONGEST_PATTERN_TOKENS)], habits):
        habit.location.refuse(f"{habit.words} is not supported here", habit.hint)
