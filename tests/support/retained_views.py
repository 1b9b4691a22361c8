"""Seeded views over tables with a retention, and their records. All views return the columns (k, t, n, x) of `random_views`."""

import random
import re
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import count

from fluvial import Declaration
from fluvial.deployment.changes.views.edits.declarations import rename_words
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from support.random_views import SOURCES, Grammar

RETENTION = timedelta(days=3)
# The following two weeks have a change of the clocks in Berlin, and the end of a month.
START = datetime(2026, 3, 24, 12, tzinfo=UTC)
METERS = ("a", "b", *(f"m{number}" for number in range(38)))
TABLES = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, site VARCHAR, power DOUBLE, n INT, tags VARCHAR[])
WITH (key = 'meter', time = 't', identity = 'meter, t', retention = '3 days');
CREATE TABLE visits (id BIGINT NOT NULL, meter VARCHAR, t TIMESTAMPTZ NOT NULL, n INT, cost DECIMAL(8, 2))
WITH (time = 't', identity = 'id', retention = '3 days');
CREATE TABLE orders (id BIGINT PRIMARY KEY, version BIGINT NOT NULL, gone BOOLEAN, meter VARCHAR, placed TIMESTAMPTZ,
    amount DECIMAL(12, 2)) WITH (version = 'version', deleted = 'gone');
"""
# In these, readings can be edited and deleted until they expire.
CHANGING_TABLES = TABLES.replace(
    "readings (", "readings (id BIGINT PRIMARY KEY, version BIGINT NOT NULL, gone BOOLEAN, "
).replace("key = 'meter', time = 't', identity = 'meter, t'", "version = 'version', deleted = 'gone', time = 't'")
EVENT_SOURCES = (*SOURCES[:2], "SELECT meter AS k, t, n::BIGINT AS n, cost::DOUBLE AS x FROM visits")
LOCAL_DAY = "(t AT TIME ZONE 'Europe/Berlin')::DATE::TIMESTAMPTZ"
LOCAL_MONTH = "date_trunc('month', t AT TIME ZONE 'Europe/Berlin') AT TIME ZONE 'Europe/Berlin'"
BUCKETS = ("date_trunc('day', t)", "time_bucket(INTERVAL 6 HOUR, t)", LOCAL_DAY, LOCAL_MONTH)
ADDED_AGGREGATE = "min(n) AS added"


class CalendarGrammar(Grammar):
    """Draws over two tables of events. `stretch` turns its minutes into hours."""

    def draw_query(self, depth):
        return super().draw_query(depth) if depth > 0 else self._pick(*EVENT_SOURCES, *EVENT_SOURCES, *SOURCES[2:4])


def widen(tables):
    return tables.replace("tags VARCHAR[])", "tags VARCHAR[], note VARCHAR)").replace("(8, 2))", "(8, 2), note INT)")


def stretch(select):
    select = select.replace("INTERVAL 2 HOUR", "INTERVAL 2 DAY").replace(" MINUTE", " HOUR").replace("minute(", "hour(")
    return select.replace("date_trunc('hour', t)", LOCAL_MONTH)


class OrdinaryGrammar(CalendarGrammar):
    """Draws what applications have. Most of these views need no option."""

    KINDS = ("join", "union", "window", "hop", "calendar", "interval join", "total", "clock")

    def draw_kind(self, kind):
        return getattr(self, f"_draw_{kind.replace(' ', '_')}")()

    def draw_buckets(self):
        """Return a total by time, which can get a further aggregate."""
        return f"SELECT k, {self._pick(*BUCKETS[:3])} AS t, {self._totals()} FROM {self._events()} GROUP BY ALL"

    def draw_reader(self, view):
        k, t = self._pick(("k", LOCAL_MONTH), ("left(k, 2)", "date_trunc('week', t)"), ("k", "max(t)"))
        return f"SELECT {k} AS k, {t} AS t, {self._totals()} FROM {view} GROUP BY ALL"

    def _events(self):
        return f"({self._pick(*EVENT_SOURCES)})"

    def _totals(self):
        n = self._pick("count(*)", "sum(n)", "max(n)", "count(DISTINCT n)")
        return f"({n})::BIGINT AS n, {self._pick('sum(x)', 'max(x)', 'min(x)')} AS x"

    def _draw_join(self):
        others = f"(SELECT meter, 'size ' || id % 4 AS size FROM orders) ON {self._pick('k = meter', 'meter = k')}"
        source = f"{self._events()} {self._pick('', 'LEFT')} JOIN {others}"
        return f"SELECT size AS k, {self._pick('max(t)', *BUCKETS)} AS t, {self._totals()} FROM {source} GROUP BY ALL"

    def _draw_union(self):
        source = f"({self._pick(*EVENT_SOURCES[:2])} UNION ALL {EVENT_SOURCES[2]})"
        return f"SELECT k, {self._pick('max(t)', *BUCKETS)} AS t, {self._totals()} FROM {source} GROUP BY ALL"

    def _draw_window(self):
        call = self._pick(
            "sum(n) OVER (PARTITION BY k ORDER BY t)",
            f"sum(n) OVER (PARTITION BY k, {self._pick(*BUCKETS)} ORDER BY t)",
            "lag(n) OVER (PARTITION BY k ORDER BY t, n, x)",
            "count(*) OVER (PARTITION BY k ORDER BY t RANGE INTERVAL 5 DAY PRECEDING)",
        )
        return f"SELECT k, t, ({call})::BIGINT AS n, x FROM {self._events()}"

    def _draw_hop(self):
        windows = self._pick(
            "hop(events, t, INTERVAL 6 DAY, INTERVAL 2 DAY)", "session(events, k, t, INTERVAL 30 HOUR)"
        )
        return (
            f"WITH events AS {self._events()} SELECT k, window_start AS t, {self._totals()} FROM {windows} GROUP BY ALL"
        )

    def _draw_calendar(self):
        name = f"{self._prefix}hours"
        self.earlier[name] = (
            f"SELECT k, date_trunc('hour', t) AS t, {self._totals()} FROM {self._events()} GROUP BY ALL"
        )
        return f"SELECT k, {self._pick(LOCAL_DAY, LOCAL_MONTH)} AS t, {self._totals()} FROM {name} GROUP BY ALL"

    def _draw_interval_join(self):
        is_near = f"b.t BETWEEN a.t AND a.t + INTERVAL {self._pick(1, 5)} DAY"
        sides = f"({EVENT_SOURCES[2]}) a {self._pick('', 'LEFT')} JOIN ({EVENT_SOURCES[0]}) b"
        return f"SELECT a.k, a.t, b.n, a.x FROM {sides} ON a.k = b.k AND {is_near}"

    def _draw_total(self):
        return self._pick(
            f"SELECT k, max(t) AS t, {self._totals()} FROM {self._events()} GROUP BY k",
            f"SELECT k, max(t) AS t, count(*) AS n, median(x) AS x FROM {self._events()} GROUP BY k",
            f"SELECT DISTINCT ON (k) * FROM {self._events()} ORDER BY t DESC, n, x",
        )

    def _draw_clock(self):
        is_shown = f"t {self._pick('>', '<')} now() - INTERVAL {self._pick(2, 5)} DAY"
        return f"SELECT k, max(t) AS t, {self._totals()} FROM {self._events()} WHERE {is_shown} GROUP BY k"


@dataclass(frozen=True)
class DrawnView:
    name: str
    select: str
    options: str = ""

    def __str__(self):
        return f"CREATE MATERIALIZED VIEW {self.name} {self.options} AS {self.select};"


def write_sql(tables, views):
    return tables + "\n".join(map(str, views))


def plan_catalog(tables, views):
    return Catalog([Declaration.from_sql(write_sql(tables, views))])


def rename_columns(tables, views, names):
    """Return the declarations in which all columns with some names are renamed. Each view has k, t, n and x."""
    new_names = {name: f"new_{name}" for name in names}

    def write_option(columns):
        return f"renamed_from = { {new_names[name]: name for name in names if name in columns} }"

    renamed_tables = ""
    for statement in tables.split(";")[:-1]:
        option = write_option(re.findall(r"\w+", statement))
        statement = re.sub(r"\w+", lambda word: new_names.get(word[0], word[0]), statement)
        renamed_tables += statement.replace("WITH (", f"WITH ({option}, ") + ";"
    renamed_views = []
    for view in views:
        option = write_option(("k", "t", "n", "x"))
        options = view.options.replace("WITH (", f"WITH ({option}, ") or f"WITH ({option})"
        renamed_views.append(DrawnView(view.name, rename_words(view.select, new_names), options))
    return renamed_tables, renamed_views


def add_offered_option(earlier, view):
    """Return a view, with the option that its refusal offers. It can read the earlier views."""
    read_views = [other for other in earlier if _is_read(other, view, earlier)]
    try:
        plan_catalog(TABLES, [*read_views, view])
    except PipelineError as error:
        if "beyond the retention" not in error.message or "on_expiry = 'keep'" not in error.hint:
            raise
        return replace(view, options="WITH (on_expiry = 'keep')")
    return view


def _is_read(view, reader, views):
    named = [other for other in views if re.search(rf"\b{other.name}\b", reader.select)]
    return any(other == view or _is_read(view, other, views) for other in named)


def with_options(selects):
    views = []
    for name, select in selects.items():
        views.append(add_offered_option(views, DrawnView(name, select)))
    return views


def draw_ordinary_views(seed, name, kind):
    """Return a view of a kind, after those that it reads."""
    grammar = OrdinaryGrammar(f"{seed} {name}", prefix=f"{name}_")
    select = grammar.draw_kind(kind)
    return with_options(grammar.earlier | {name: select})


def draw_any_views(seed, name, has_fitting_size):
    """Like `draw_ordinary_views`, for any query over events whose size the function accepts."""
    for attempt in count():
        grammar = CalendarGrammar(f"{seed} {name} {attempt}", prefix=f"{name}_")
        select = grammar.draw_query(depth=1)
        selects = {other: stretch(text) for other, text in (grammar.earlier | {name: select}).items()}
        if re.search("readings|visits", " ".join(selects.values())) and has_fitting_size(selects):
            return with_options(selects)
    raise AssertionError


class RecordSource:
    """Draws the records of all tables. Half of them belong to a few of the keys."""

    def __init__(self, seed):
        self._rng = random.Random(f"records {seed}")
        self._numbers = count()
        self._identities = set()

    def draw(self, now, max_age, size):
        """Return records by table. No event is at a full hour, so no comparison with the clock changes during a step."""
        hours = int(max_age / timedelta(hours=1))

        def draw_time():
            return now - timedelta(
                hours=self._rng.choice([0, hours - 1, *self._rng.choices(range(hours), k=4)]), minutes=15
            )

        readings = [self._draw_reading(draw_time()) for _ in range(size)]
        return {
            "readings": [reading for reading in readings if self._is_new(reading)],
            "visits": [self._draw_visit(draw_time()) for _ in range(size // 2)],
            "orders": [self._draw_order(draw_time()) for _ in range(size // 3)],
        }

    def _is_new(self, reading):
        """Of two readings with one identity, the first counts, but the network decides which that is."""
        identity = reading["meter"], reading["t"]
        is_new = identity not in self._identities
        self._identities.add(identity)
        return is_new

    def _draw_meter(self):
        return self._rng.choice(self._rng.choice([METERS, METERS[:5]]))

    def _or_null(self, value):
        return None if self._rng.random() < 0.1 else value

    def _draw_reading(self, time):
        return {
            "meter": self._draw_meter(),
            "t": time,
            "site": self._or_null(self._draw_meter()),
            "power": self._or_null(self._rng.randrange(-8, 40) / 4),
            "n": self._or_null(self._rng.randrange(20)),
            "tags": self._rng.sample(METERS[:5], self._rng.randrange(3)),
        }

    def _draw_visit(self, time):
        return {
            "id": next(self._numbers),
            "meter": self._or_null(self._draw_meter()),
            "t": time,
            "n": self._or_null(self._rng.randrange(20)),
            "cost": self._or_null(Decimal(self._rng.randrange(40)) / 4),
        }

    def _draw_order(self, time):
        return {
            "id": self._rng.randrange(20),
            "version": next(self._numbers),
            "gone": self._rng.random() < 0.15,
            "meter": self._or_null(self._draw_meter()),
            "placed": time,
            "amount": self._or_null(Decimal(self._rng.randrange(40)) / 4),
        }


class ChangingRecordSource(RecordSource):
    """Draws the records of `CHANGING_TABLES`. Half of the readings replace or delete one that cannot have expired."""

    def __init__(self, seed):
        super().__init__(seed)
        self._times = {}

    def draw(self, now, max_age, size):
        records = super().draw(now, max_age, size)
        for reading in records["readings"]:
            version = next(self._numbers)
            open_ids = [number for number, time in self._times.items() if time > now - max_age]
            number = self._rng.choice([version, self._rng.choice(open_ids or [version])])
            reading |= {"id": number, "version": version, "gone": number != version and self._rng.random() < 0.3}
            self._times[number] = reading["t"]
        return records
