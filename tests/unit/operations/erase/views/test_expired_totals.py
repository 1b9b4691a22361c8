"""An erasure reaches the totals of expired events that later steps hold, so that the id does not come back."""

from datetime import UTC, datetime, timedelta

import pytest

from fluvial import Declaration
from fluvial.operations.erase.views.frozen import list_frozen_remains
from fluvial.settings import DEFAULT_CLIENTS
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.marks import ErasureMark
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from support.dataflows import list_node_stores
from support.moving import Resizable, restore_stages

TABLES = """
CREATE TABLE sales (shop VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, buyer VARCHAR, cents INTEGER)
WITH (key = 'shop', time = 't', retention = '2 days');
CREATE TABLE cities (name VARCHAR PRIMARY KEY, city VARCHAR);
"""
# WHO is the erased column: the table's key, or one that needs a shuffle.
DAYS = "SELECT WHO, t::DATE AS day, sum(cents) AS cents FROM sales GROUP BY ALL"
THIS_MONTH = "sum(cents) FILTER (t >= date_trunc('month', now()))"
SELECTS = {
    "flags": f"SELECT WHO, count(*) FILTER (t::DATE = current_date) AS a, {THIS_MONTH} AS b FROM sales GROUP BY 1",
    "filtered": "SELECT WHO, sum(cents) AS a FROM sales WHERE t::DATE > current_date - 30 GROUP BY 1",
    "best_day": f"SELECT WHO, max(cents) AS a FROM ({DAYS}) GROUP BY 1",
    "usual_day": f"SELECT WHO, median(cents) AS a FROM ({DAYS}) GROUP BY 1",
    "ranks": f"SELECT WHO, day, rank() OVER (PARTITION BY WHO ORDER BY cents) AS a FROM ({DAYS})",
    "top": f"FROM ({DAYS}) QUALIFY row_number() OVER (PARTITION BY WHO ORDER BY cents DESC) = 1",
    "united": "SELECT WHO, sum(cents) AS a FROM (FROM sales UNION ALL FROM sales) GROUP BY 1",
    "days": DAYS,
    "recent": "SELECT WHO, sum(cents) FILTER (day > current_date - 7) AS a FROM days GROUP BY 1",
    "lifetime": "SELECT WHO, sum(cents) AS a FROM days GROUP BY 1",
    "months": "SELECT WHO, date_trunc('month', day) AS month, sum(cents) AS a FROM days GROUP BY ALL",
    "running": "SELECT WHO, day, sum(cents) OVER (PARTITION BY WHO ORDER BY day) AS a FROM days",
    "previous": "SELECT WHO, day, lag(cents) OVER (PARTITION BY WHO ORDER BY day) AS a FROM days",
    "joined": "SELECT WHO, day, city, cents FROM days LEFT JOIN cities ON name = WHO",
    "by_city": f"SELECT city, sum(cents) AS a FROM ({DAYS}) JOIN cities ON name = WHO GROUP BY 1",
    "frozen WITH (on_expiry = 'freeze')": "SELECT name, max(cents) AS a FROM sales JOIN cities ON name = WHO GROUP BY 1",
}
START = datetime(2026, 3, 28, 12, tzinfo=UTC)


class Shops(Resizable):
    """Has sales in two months, of which only those of day 9 have not expired."""

    def __init__(self, selects, field):
        super().__init__(plan_views(selects, field), 2)
        self.field = field
        self.now_ms = int(1000 * START.timestamp())
        self.send("cities", [{"name": name, "city": "Oslo"} for name in ("returning", "other")])
        for day in (0, 5, 9):
            self.sell(day, ["erased", "returning", "other"])

    def sell(self, day, names, second=0):
        now = START + timedelta(days=day, seconds=second)
        self.now_ms = max(self.now_ms, int(1000 * now.timestamp())) + 1000
        sale = {"t": now, "cents": 100 - day}
        self.send("sales", [{"shop": one, "buyer": one, self.field: name} | sale for name in names for one in "abcd"])
        self.expire("sales", self.now_ms - self.catalog.tables["sales"].retention_ms)
        self.settler.drain()

    def restart(self):
        for place, stage in self.stages.items():
            self.stages[place] = self.settler.stages[place] = restore_stages(self.factory, {place: stage.state()})[
                place
            ]

    def delete_frozen_rows(self, names):
        """The command does this, after the workers."""
        first_open_day = (START + timedelta(days=7)).date()
        for view in ("days", "running", "previous", "months"):
            first = datetime.fromisoformat("2026-04-01") if view == "months" else first_open_day
            rows = self.rows[view].items()
            self.rows[view] = {key: row for key, row in rows if row[0] not in names or row[1] >= first}

    def assert_not_stored(self, name):
        for operator in self.list_operators(ViewOperator):
            for store in list_node_stores(operator):
                for segment in store.segments:
                    assert name not in str(segment.open().to_pydict()), operator.name

    def has_pending_erasures(self):
        operators = self.list_operators(ViewOperator)
        return any(runner.dataflow.erasures.pending for operator in operators for runner in operator.runners)


def plan_views(selects, field):
    views = "".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name, select in selects.items())
    return Catalog([Declaration.from_sql(TABLES + views.replace("WHO", field))])


@pytest.mark.parametrize(
    ("field", "left_out"),
    [
        pytest.param("shop", ("united", "previous", "joined"), marks=pytest.mark.extended, id="key"),
        pytest.param("buyer", ("flags", "best_day", "usual_day", "ranks", "top", "recent"), id="shuffled"),
    ],
)
def test_erased_id_does_not_come_back(field, left_out):
    shops = Shops({name: select for name, select in SELECTS.items() if name not in left_out}, field)
    if field == "shop":
        shops.resize(3)
    for name in ("erased", "erased", "returning"):
        shops.erase("sales", field, name)
    shops.restart()
    shops.sell(9, ["returning"], second=1)
    shops.delete_frozen_rows({"erased", "returning"})
    shops.check()
    shops.assert_not_stored("erased")
    assert not shops.has_pending_erasures()
    if field == "buyer":
        shops.resize(3)
    shops.sell(34, ["erased", "other"])
    shops.check()


def test_events_between_the_marks_of_two_tasks_count_where_they_follow_the_mark():
    shops = Shops({name: SELECTS[name] for name in ("days", "lifetime", "filtered", "by_city")}, "buyer")
    first, second = shops.list_table_stages("sales")
    mark = ErasureMark.of("buyer", ["returning"], ["sales"])
    shops.send_mark(first, mark)
    shops.records["sales"] = [sale for sale in shops.records["sales"] if sale["buyer"] != "returning"]
    shops.choose_partitions = lambda keys, _: [first.partition] * len(keys)
    shops.sell(9, ["returning"], second=1)
    shops.restart()
    shops.sell(9, ["returning"], second=2)
    shops.send_mark(second, mark)
    shops.settler.drain()
    shops.delete_frozen_rows({"returning"})
    shops.check()


def test_mark_that_misses_a_task_is_given_up():
    shops = Shops({"v": SELECTS["filtered"]}, "buyer")
    shops.send_mark(shops.list_table_stages("sales")[0], ErasureMark.of("buyer", ["erased"], ["sales"]))
    shops.erase("sales", "buyer", "erased")
    shops.check()
    assert shops.has_pending_erasures()
    shops.sell(11, ["other"])
    assert not shops.has_pending_erasures()


@pytest.mark.parametrize("field", ["shop", "buyer"])
def test_only_views_that_keep_a_share_of_the_id_are_listed(field):
    clean_selects = {
        "spent": "SELECT WHO, sum(cents) AS cents FROM sales GROUP BY 1",
        "best": "SELECT WHO, cents FROM spent ORDER BY cents DESC, WHO LIMIT 2",
        "of_cities": "SELECT city, sum(cents) AS a FROM sales JOIN cities ON name = WHO GROUP BY 1",
        "people": "SELECT count(*) AS a, max(cents) AS b FROM spent",
    }
    shared_selects = {
        "total": "SELECT sum(cents) AS a FROM sales",
        "all_days": f"SELECT day, sum(cents) AS a FROM ({DAYS}) GROUP BY 1",
    }
    horizons = {"sales": int(1000 * START.timestamp())}
    listed_names = {
        view.name
        for view in plan_views(clean_selects | shared_selects, field).views
        if "the share of" in str(list(list_frozen_remains(view, field, horizons, ["sales"], DEFAULT_CLIENTS.now_ms())))
    }
    assert listed_names == shared_selects.keys()

    shops = Shops(clean_selects, field)
    for name in ("erased", "returning"):
        shops.erase("sales", field, name)
    shops.check()


def test_rebuild_is_only_advised_where_the_id_is_mixed_with_others():
    shared = "SELECT WHO, day, sum(cents) OVER (ORDER BY day) AS a FROM days"
    mixed = "SELECT id, count(*) AS a FROM (SELECT shop AS id FROM sales UNION ALL SELECT buyer FROM sales) GROUP BY 1"
    horizons = {"sales": int(1000 * START.timestamp())}
    views = plan_views(SELECTS | {"shared": shared, "mixed": mixed}, "buyer").views
    remains = {
        view.name: list(list_frozen_remains(view, "buyer", horizons, ["sales"], DEFAULT_CLIENTS.now_ms()))
        for view in views
    }
    assert {name for name in remains if "--incomplete" in str(remains[name])} == {"shared", "mixed"}
