"""Two deployments in one asyncio program, without environment variables and files."""

import asyncio
import gc
import signal
import threading
from datetime import timedelta

import pytest

from fluvial import Count, Declaration, Fluvial, Lookup, Max, Pipeline
from fluvial.errors import PipelineError, ProvisioningError
from support.deployment import separate_deployment
from support.markdown import DOCS, Section, steps, tutorial_views
from support.rooms import MINUTE, NOON, READINGS, ROOM_MINUTE, ROOMS, SCHEMA
from support.settings import configured

pytestmark = pytest.mark.integration

# The same names with another meaning.
FLOORS = Lookup("floors", key="room", fields={"floor": "long"})
PEAK_COLUMNS = {"n": Count(), "peak": Max("celsius"), "floor": Max("floor")}
PEAKS = Declaration(
    Pipeline(READINGS, join=FLOORS, key="room", window=MINUTE, aggregates=PEAK_COLUMNS, table="room_minute"),
    schemas=SCHEMA,
)


def readings(room: str, *values: float) -> list[dict]:
    """Return readings 20 seconds apart, the newest first."""
    times = [NOON + timedelta(seconds=20 * i) for i in range(len(values))]
    return [{"room": room, "event_time": t, "celsius": v} for t, v in zip(times, values, strict=True)][::-1]


async def wait_for_rows(app: Fluvial, table: str, *keys: str, **expected: list) -> None:
    rows = None
    try:
        async with asyncio.timeout(120):
            while rows != expected:
                await asyncio.sleep(0.2)
                rows = (await app.query(table, *keys, start=NOON, end="2026-03-02", columns=list(expected))).to_pydict()
    except TimeoutError:
        assert rows == expected


@pytest.mark.extended
async def test_two_deployments_run_side_by_side(cluster_settings, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLUVIAL_UNKNOWN", "an error for commands")
    cluster = configured(cluster_settings, kafka={"partitions": 2})
    process_state = signal.getsignal(signal.SIGTERM), gc.freeze.call_count  # see support.garbage
    with separate_deployment(cluster, "means") as first, separate_deployment(cluster, "peaks") as second:
        async with Fluvial(ROOMS, first) as means, Fluvial(PEAKS, second) as peaks:
            with pytest.raises(ProvisioningError, match="does not exist"):
                await means.run()
            await asyncio.gather(means.provision(), peaks.provision())
            assert (await peaks.provision()).count("created") == 0
            with pytest.raises(PipelineError, match="publish to one of rooms"):
                await means.publish("room", [])

            assert await means.backfill(READINGS, readings("hall", 1, 2, 6, 10) + readings("attic", 5)) == 5
            assert await means.backfill(READINGS, []) == await means.publish(READINGS, []) == 0
            await peaks.publish(FLOORS, [{"room": "hall", "floor": 3, "valid_from": NOON}])
            async with means.running(), peaks.running():
                assert signal.getsignal(signal.SIGTERM) == process_state[0]
                await peaks.backfill("rooms", readings("hall", 7, 9))
                await wait_for_rows(means, "room_minute", "hall", mean=[3.0, 10.0], final=[True, True])
                await wait_for_rows(means, "house_minute", n=[4, 1], final=[True, True])
                await wait_for_rows(peaks, "room_minute", "hall", n=[2], peak=[9.0], floor=[3], final=[True])

            late = {"room": "hall", "event_time": NOON + timedelta(seconds=1), "celsius": 11.0}
            await means.publish(READINGS, [late])
            await means.catch_up()
            rows = await means.query(ROOM_MINUTE, "attic", "hall", start="2026-03-01", end="2026-03-02", columns="mean")
            assert rows.to_pydict() == {"room": ["attic", "hall", "hall"], "mean": [5.0, 5.0, 10.0]}
            totals = [await app.sql("SELECT sum(n) AS n FROM room_minute") for app in (means, peaks)]
            assert [total.to_pydict() for total in totals] == [{"n": [6]}, {"n": [2]}]

    assert gc.freeze.call_count == process_state[1]
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert [
        thread.name for thread in threading.enumerate() if thread.name.startswith(f"fluvial-{first.worker.group}")
    ] == []
    assert list(tmp_path.iterdir()) == []


def test_the_program_of_the_guide_prints_what_it_shows(cluster_settings, capsys, tmp_path, monkeypatch):
    tutorial_views().write(tmp_path)
    monkeypatch.chdir(tmp_path)
    program, command = steps(Section(DOCS / "python.md", "Run fluvial inside your program"))
    module = {"__name__": "gym"}
    exec(program.text, module)
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 1}), "guide") as settings:
        module["SETTINGS"] = settings
        asyncio.run(module["main"]())

    command.check(capsys.readouterr().out)
