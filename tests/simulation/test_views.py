"""Views equal their queries after crashes, zombies and lost disks, and the checks notice if they do not."""

import random
from dataclasses import replace

import pytest

from fluvial import Declaration
from fluvial.errors import PipelineError
from fluvial.stream_apps.views.epochs.input import EpochInput
from fluvial.stream_apps.views.runtime.mark_requests import MarkRequests
from fluvial.stream_apps.views.runtime.refreshes import RunnerOutput
from fluvial.stream_apps.views.runtime.schedule import RefreshCause
from fluvial.stream_apps.views.runtime.view_operator import ViewOperator
from fluvial.stream_apps.views.runtime.view_runner import ViewRunner
from fluvial.testing import simulate
from support.dataflows import declare, random_records, use_tiny_thresholds
from support.random_views import ClockGrammar, draw_view
from support.seeds import split_seeds

FIXED_SEEDS = split_seeds(range(1, 17), default=1, unit=0, ci=3)
SEED_COST = 20
# Each new reading replaces a row by one with another primary key.
NEWEST = "SELECT DISTINCT meter, max(t) AS newest FROM readings GROUP BY meter"


def declare_with_lags(seed, select, earlier):
    """Give some of the views a lag. A run lasts for up to a minute."""
    rng = random.Random(f"lags {seed}")
    declaration = declare(select, **earlier)
    views = tuple(replace(view, lag_ms=rng.choice([0, 3_000, 20_000])) for view in declaration.views)
    return replace(declaration, views=views)


def test_random_view_survives_faults(seed, monkeypatch):
    if seed % 2:
        use_tiny_thresholds(monkeypatch)
    select, earlier = draw_view(seed, depth=2 if seed % 4 == 0 else 1)
    print(earlier, select)
    trace = simulate(declare_with_lags(seed, select, earlier), random_records(random.Random(seed), 30), seed=seed)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.extended
@pytest.mark.parametrize(
    "select",
    [
        "SELECT *, id::HUGEINT AS h, weight::FLOAT AS f, md5(meter)::UUID AS u, [id, NULL] AS l, {'a': id} AS s FROM orders",
        "SELECT count(*) AS c FROM orders WHERE false",
        "SELECT id, meter::INT AS fails FROM orders",
    ],
)
def test_other_types_and_results(select):
    trace = simulate(declare(select), random_records(random.Random(1), 15)["orders"], seed=2)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.trial
@pytest.mark.parametrize("number", range(1, 4))
def test_random_view_with_a_clock_survives_faults(number):
    select, earlier = draw_view(number, 1, ClockGrammar)
    print(earlier, select)
    trace = simulate(declare_with_lags(number, select, earlier), random_records(random.Random(number), 21), seed=number)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.extended
def test_view_with_a_clock_and_a_retention_survives_faults():
    latest = "SELECT meter, n, max(t) AS seen FROM readings WHERE t < now() - INTERVAL 5 SECOND GROUP BY ALL"
    declaration = declare("SELECT count(*) AS c FROM latest", latest=latest)
    view, reader = declaration.views
    declaration = replace(declaration, views=(replace(view, time="seen", retention_ms=7_200_000), reader))
    trace = simulate(declaration, random_records(random.Random(1), 21)["readings"], seed=1)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.extended
@pytest.mark.parametrize("limit", ["", "LIMIT 3"], ids=["moving", "top"])
def test_ordered_view_survives_faults(limit):
    declaration = declare(f"SELECT id, amount, weight, placed FROM orders ORDER BY weight DESC, id {limit}")
    order = (("weight", "desc"), ("placed", "asc"))
    view = replace(declaration.views[0], key=() if limit else ("amount",), order=order)
    trace = simulate(replace(declaration, views=(view,)), random_records(random.Random(1), 24)["orders"], seed=4)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.extended
def test_compiled_view_survives_faults(monkeypatch):
    use_tiny_thresholds(monkeypatch)
    select = """SELECT meter, date_trunc('hour', t) AS hour, avg(power) AS mean, sum(n) AS total FROM readings
        GROUP BY ALL HAVING count(*) % 2 = 1"""
    trace = simulate(declare(select), random_records(random.Random(1), 40)["readings"], seed=3)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.trial
@pytest.mark.parametrize(
    "select",
    [
        "SELECT site, count(DISTINCT id) AS orders FROM readings JOIN orders USING (meter) GROUP BY ALL",
        "SELECT a.t, b.t AS other FROM readings a JOIN readings b USING (meter) "
        "QUALIFY row_number() OVER (PARTITION BY a.site ORDER BY b.t, a.t) <= 3",
    ],
    ids=["distinct", "top"],
)
def test_incremental_steps_survive_faults(select, monkeypatch):
    use_tiny_thresholds(monkeypatch)
    trace = simulate(declare(select), random_records(random.Random(1), 24), seed=5)
    assert any("end of all faults" in line for line in trace)


@pytest.mark.parametrize("faults", split_seeds(range(1, 9), default=1, ci=2))
def test_alerts_fire_and_resolve_once(faults):
    declaration = Declaration.from_sql("""
        CREATE TABLE moves (door VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'door', time = 't', identity = 't');
        CREATE MATERIALIZED VIEW ajar WITH (alert = true) AS SELECT door FROM moves GROUP BY door HAVING count(*) % 2 = 1
    """)
    moves = [{"door": f"door-{number % 7}", "t": 1_700_000_000_000 + 1000 * number} for number in range(38)]
    assert any("end of all faults" in line for line in simulate(declaration, moves, seed=faults))


# Each reading moves its n from its site to its meter.
LEDGER = {
    "balances": """SELECT account, sum(n) AS balance
        FROM (SELECT meter AS account, n FROM readings UNION ALL SELECT site, -n FROM readings) GROUP BY ALL""",
    "total": "SELECT sum(balance) AS total, count(*) AS accounts FROM balances",
}


@pytest.mark.trial
def test_rows_of_no_epoch_are_found(monkeypatch):
    declaration = declare("FROM total WHERE total <> 0", **LEDGER)
    readings = random_records(random.Random(1), 30)["readings"]
    simulate(declaration, readings, seed=3)

    receive_barrier = EpochInput.receive_barrier
    compute = ViewRunner._compute

    def publish_at_each_barrier(flow, *arguments):
        receive_barrier(flow, *arguments)
        return True

    def compute_without_holding(runner, *arguments, **options):
        runner._holds_output = False
        compute(runner, *arguments, **options)

    monkeypatch.setattr(ViewRunner, "_compute", compute_without_holding)
    monkeypatch.setattr(EpochInput, "receive_barrier", publish_at_each_barrier)
    with pytest.raises(PipelineError, match="rows of no epoch"):
        simulate(declaration, readings, seed=3)


def plant_refresh_by_clock(monkeypatch):
    """Refresh after the last batch whenever a mark would be written."""
    process = ViewOperator.process

    def remember_batch(operator, flow):
        if len(flow.records):
            operator._marks.last_batch = (operator, flow)
        process(operator, flow)

    def refresh_now(requests, output, runners):
        for runner in runners if hasattr(requests, "last_batch") else ():
            operator, flow = requests.last_batch
            outcome = RunnerOutput()
            runner._refresh_at(flow, -1, RefreshCause.BARRIER, operator.table, outcome)
            operator.outputs.add_results(output, runner.view, outcome)
            operator.outputs.add_messages(output, runner, outcome)

    monkeypatch.setattr(ViewOperator, "process", remember_batch)
    monkeypatch.setattr(MarkRequests, "_add_marks", refresh_now)


@pytest.mark.trial
def test_refresh_by_clock_is_found(monkeypatch):
    readings = sorted(random_records(random.Random(1), 40)["readings"], key=lambda reading: reading["t"])

    def leaves_orphans(seed):
        try:
            simulate(declare(NEWEST), readings, seed=seed)
        except PipelineError as error:
            return "I8" in error.message and "unexpected" in error.message
        return False

    with monkeypatch.context() as planted:
        plant_refresh_by_clock(planted)
        seed = next(filter(leaves_orphans, range(1, 41)), None)
    assert seed is not None
    simulate(declare(NEWEST), readings, seed=seed)
