"""A view that needs expired events is refused with exactly the edits that make it work."""

import re

import pytest

from fluvial import Declaration
from fluvial.cli.explain_views import describe_view, format_view
from fluvial.errors import PipelineError
from fluvial.settings import WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.expiry.lifetimes import Lifetimes
from support.seeds import split_seeds

TABLES = """
CREATE TABLE readings (meter VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL, power DOUBLE, n INT)
WITH (key = 'meter', time = 't', retention = '7 days');
CREATE TABLE alarms (meter VARCHAR NOT NULL, u TIMESTAMPTZ NOT NULL) WITH (key = 'meter', time = 'u', retention = '7 days');
CREATE TABLE meters (meter VARCHAR PRIMARY KEY, site VARCHAR, most DOUBLE, since TIMESTAMPTZ);
"""
JOINED = "SELECT t, site, power FROM readings JOIN meters USING (meter)"
MEDIANS = "SELECT meter, median(power) AS m FROM readings GROUP BY meter"
BOTH = ["freeze", "keep"]
KEEP = ["keep"]
REFUSED = [
    (JOINED, BOTH),
    (MEDIANS, KEEP),
    ("SELECT site, t::DATE AS d, median(power) AS m FROM readings LEFT JOIN meters USING (meter) GROUP BY ALL", BOTH),
    ("SELECT site, t FROM meters LEFT JOIN readings USING (meter)", KEEP),
    ("SELECT site, median(power) AS m FROM readings JOIN meters USING (meter) GROUP BY site", KEEP),
    ("SELECT site, t FROM meters FULL JOIN readings USING (meter)", KEEP),
    ("SELECT power FROM readings WHERE meter IN (SELECT meter FROM meters)", BOTH),
    ("SELECT power FROM readings r WHERE NOT EXISTS (FROM alarms a WHERE a.meter = r.meter AND u > t)", BOTH),
    ("SELECT t, most FROM readings r ASOF JOIN meters m ON r.meter = m.meter AND t >= since", BOTH),
    ("SELECT t, u FROM readings JOIN alarms USING (meter)", BOTH),
    ("SELECT t, u FROM readings LEFT JOIN alarms USING (meter)", KEEP),
    ("SELECT t FROM readings WHERE power > (SELECT avg(power) FROM readings)", BOTH),
    ("SELECT t, site FROM readings r, LATERAL (FROM meters m WHERE most > r.power ORDER BY most LIMIT 1)", BOTH),
    (
        "SELECT site FROM (SELECT meter FROM readings UNION ALL SELECT meter FROM alarms) JOIN meters USING (meter)",
        KEEP,
    ),
    ("SELECT site FROM (SELECT meter, t FROM readings UNION ALL FROM alarms) JOIN meters USING (meter)", BOTH),
    ("SELECT count(*) AS c FROM readings WHERE t > now() - INTERVAL 30 DAY", KEEP),
    ("SELECT t, rank() OVER (ORDER BY n) AS r FROM readings", KEEP),
    ("SELECT t, power / sum(power) OVER (PARTITION BY meter) AS share FROM readings", KEEP),
    ("SELECT meter, list(n ORDER BY t) AS history FROM readings GROUP BY meter", KEEP),
    ("SELECT t + INTERVAL (n) DAY AS d, median(n) AS m FROM readings GROUP BY 1", KEEP),
    ("SELECT meter FROM readings EXCEPT ALL SELECT meter FROM meters", KEEP),
    ("WITH RECURSIVE r AS (SELECT 0 AS n UNION SELECT n + 1 FROM r JOIN readings USING (n)) FROM r", KEEP),
]


def plan(views):
    return Catalog([Declaration.from_sql(TABLES + views)])


def declare(select, options="", name="v"):
    return f"CREATE MATERIALIZED VIEW {name} {options and f'WITH ({options})'} AS {select};"


def refuse(views):
    with pytest.raises(PipelineError) as raised:
        plan(views)
    assert "step" not in raised.value.message + raised.value.hint
    return raised.value


@pytest.mark.parametrize("number", split_seeds(range(len(REFUSED)), default=5, unit=2))
def test_refusal_offers_the_values_that_work(number):
    select, values = REFUSED[number]
    error = refuse(declare(select))
    assert "view v needs events beyond the retention of " in error.message
    offers = re.findall(r"add WITH \((on_expiry = '(\w+)')\) after its name", error.hint)
    assert [value for _, value in offers] == values
    for option, _ in offers:
        assert not any("on_expiry" in notice for notice in plan(declare(select, option)).notices)
    if "freeze" not in values:
        error = refuse(declare(select, "on_expiry = 'freeze'"))
        assert "'freeze' cannot help, because" in error.message
        assert error.hint.startswith("write on_expiry = 'keep', ")


def test_freeze_for_events_on_the_optional_side_is_refused_even_if_the_view_needs_no_option():
    select = "SELECT site, t::DATE AS d, count(t) AS c FROM meters LEFT JOIN readings USING (meter) GROUP BY ALL"
    error = refuse(declare(select, "on_expiry = 'freeze'"))
    assert "decide which rows of the other side have no match" in error.message
    assert error.hint.startswith("remove on_expiry")
    assert plan(declare(select)).views


def test_refusal_names_the_need_and_the_kept_columns():
    error = refuse(declare(MEDIANS, "key = 'meter'"))
    assert error.message.endswith(
        "(7 d): its aggregates by meter are computed from single events of any age, for median(power)"
    )
    assert error.hint == (
        "add on_expiry = 'keep' to its options, so that it stays exact and stores meter, power of all readings for ever"
    )


@pytest.mark.parametrize("neighbour", ["lag(t) OVER w AS earlier, t AS later", "t AS earlier, lead(t) OVER w AS later"])
def test_refusal_of_interpolated_hours_names_the_sum_and_edits_that_work(neighbour):
    def interpolate(share="power / 2", where="true"):
        return declare(f"""WITH pairs AS (SELECT *, {neighbour} FROM readings WINDOW w AS (PARTITION BY meter ORDER BY t))
            SELECT meter, hour, count(*) AS c, sum({share}) AS used
            FROM pairs, unnest(range(date_trunc('hour', earlier), later, INTERVAL 1 HOUR)) AS u(hour)
            WHERE {where} GROUP BY ALL""")

    error = refuse(interpolate())
    assert re.search(r"of any age, for sum\(\(?power / 2\)?\)$", error.message)
    assert plan(interpolate(share=f"(power / 2)::{re.search(r'DECIMAL\(.*?\)', error.hint)[0]}")).views
    [view] = plan(interpolate(where=re.search(r"WHERE (.*?);", error.hint)[1])).views
    assert not any("for ever" in (Lifetimes(view).describe(node) or "") for node in view.nodes)


def test_reader_of_a_frozen_view_needs_its_own_option_for_its_own_needs():
    joined = declare(JOINED, "on_expiry = 'freeze'", "joined")
    assert plan(joined + declare("SELECT site, t::DATE AS d, median(power) AS m FROM joined GROUP BY ALL")).views
    for select, values in [
        ("SELECT site, median(power) AS m FROM joined GROUP BY site", KEEP),
        ("SELECT t, most FROM joined JOIN meters USING (site)", BOTH),
    ]:
        assert re.findall(r"on_expiry = '(\w+)'", refuse(joined + declare(select)).hint) == values
        for value in values:
            [reader] = plan(joined + declare(select, f"on_expiry = '{value}'")).select_views("v")
            assert [part.name for part in reader.parts] == ["joined", "v"]


@pytest.mark.parametrize(
    ("time", "retention", "is_accepted"),
    [
        ("t", "7 days", True),
        ("t", "8 days", False),
        ("t::DATE", "7 days", True),
        ("t + INTERVAL 1 DAY", "7 days", False),
        ("t + INTERVAL 1 DAY", "6 days", True),
        ("since", "1 day", False),
    ],
)
def test_view_whose_rows_expire_first_needs_no_option(time, retention, is_accepted):
    select = f"SELECT site, {time} AS time, median(power) AS m FROM readings JOIN meters USING (meter) GROUP BY ALL"
    view = declare(select, f"retention = '{retention}'")
    if is_accepted:
        assert plan(view).views[0].has_frozen_joins
    else:
        assert "on_expiry = 'keep' to its options" in refuse(view).hint


def test_view_whose_rows_expire_first_needs_the_option_if_another_reads_it():
    reader = declare("SELECT count(*) AS c FROM v", name="reader")
    error = refuse(declare(JOINED, "time = 't', retention = '1 day'") + reader)
    assert "but view reader reads them" in error.message
    assert plan(declare(JOINED, "time = 't', retention = '1 day', on_expiry = 'freeze'") + reader).views


@pytest.mark.parametrize("value", ["'drop'", "true", "['keep']"])
def test_invalid_value_is_refused(value):
    error = refuse(declare(JOINED, f"on_expiry = {value}"))
    assert "on_expiry is " in error.message
    assert re.findall(r"on_expiry = '(\w+)'", error.hint) == BOTH


def test_freeze_without_an_effect_gets_a_notice_and_changes_no_plan():
    select = "SELECT site, seen FROM (SELECT meter, max(t) AS seen FROM readings GROUP BY 1) JOIN meters USING (meter)"
    catalog = plan(declare(select, "on_expiry = 'freeze'"))
    assert any("on_expiry has no effect on view v" in notice for notice in catalog.notices)
    assert catalog.views[0].digest == plan(declare(select)).views[0].digest


def test_explain_names_the_frozen_join():
    [view] = plan(declare(JOINED, "on_expiry = 'freeze'")).views
    text = "\n".join(format_view(describe_view(view, WorkerSettings())))
    assert "an expired event keeps the matches that it had" in text
    assert "for ever" not in text
