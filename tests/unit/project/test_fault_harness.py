"""Pure functions of the fault injection tests: seeded loads, checks of the log, the report."""

import random
from dataclasses import asdict
from unittest import mock

import pytest

from fluvial.base.transport.publisher import ProducerRecord
from fluvial.settings import KafkaSettings
from support.trials.checks import Message, check_log
from support.trials.load import Chunk, Journal, Shape
from support.trials.report import ENDURANCE_ROW, SIMULATION_ROW, YEAR_ROW, Outcome, page, percentile
from support.trials.views import TrialViews


def chunks(seed: int, shape: Shape | None = None) -> list[Chunk]:
    views = TrialViews(random.Random(seed), shape or Shape(events=500, seconds=2.0), has_posts=True)
    writer = mock.Mock(write=lambda event: repr(event).encode())
    return views.build_chunks(KafkaSettings(), dict.fromkeys(("readings", "posts", "rides", "riders"), writer))


def test_load_is_determined_by_its_seed() -> None:
    assert chunks(1, Shape(events=500, seconds=2.0, poison=0.0)) == chunks(
        1, Shape(events=500, seconds=2.0, poison=0.0)
    )
    assert chunks(1) != chunks(2)


def test_load_is_ordered_by_time_and_has_all_topics() -> None:
    found = chunks(3)
    assert [c.at for c in found] == sorted(c.at for c in found)
    assert {c.topic for c in found} == {"readings", "posts", "rides", "riders"}
    assert 700 < sum(len(c.records) for c in found) < 900


SENT = [ProducerRecord(b"a", b"1"), ProducerRecord(b"b", b"2"), ProducerRecord(b"a", b"3"), ProducerRecord(b"a", b"4")]


def log_of(records: list[ProducerRecord]) -> list[Message]:
    return [Message(0, i, r.key, r.value) for i, r in enumerate(records)]


def journal(acknowledged: int) -> Journal:
    return Journal({"t": list(SENT)}, {"t": SENT[:acknowledged]})


def test_unacknowledged_records_may_be_in_the_log() -> None:
    assert check_log(journal(4), "t", log_of(SENT)) == []
    assert check_log(journal(2), "t", log_of(SENT)) == []
    assert check_log(journal(2), "t", log_of(SENT[:2])) == []


@pytest.mark.parametrize(
    ("records", "invariant"),
    [
        (SENT[:3], "I1"),
        ([*SENT, ProducerRecord(b"a", b"5")], "I1"),
        ([SENT[2], SENT[1], SENT[0], SENT[3]], "I5"),
    ],
)
def test_lost_unknown_and_reordered_records_are_detected(records: list[ProducerRecord], invariant: str) -> None:
    lines = check_log(journal(4), "t", log_of(records))
    assert [line[:2] for line in lines] == [invariant]


def test_retried_records_do_not_violate_the_order() -> None:
    assert check_log(journal(4), "t", log_of([*SENT, *SENT])) == []


def test_percentile_is_one_of_the_values() -> None:
    values = [float(v) for v in range(1, 101)]
    assert (percentile(values, 0.5), percentile(values, 0.99), percentile(values, 1.0)) == (50.0, 99.0, 100.0)
    assert percentile([7.0], 0.99) == 7.0


def report_of(*outcomes: Outcome, published: str = "") -> str:
    circumstances = {"version": "0.6.0", "at": "2026-03-01T12:00:00Z", "machine": "2 cores"}
    return page([asdict(outcome) | circumstances for outcome in outcomes], published)


def test_report_has_a_line_per_row_and_all_violations() -> None:
    good = Outcome(1, "a kill", 5, events=1000, faults=["1.0 kill"], recoveries=[2.0, 4.0])
    bad = Outcome(2, "another", 6, events=10, violations=["I2: a cell differs"])
    text = report_of(good, bad)
    assert "### 0.6.0, 2026-03-01, 2 cores" in text
    assert "| 1 | a kill | 1 | 1,000 | 0 | 0 | 2.0 s, 4.0 s |" in text
    assert "| 1<br>seed 6: I2: a cell differs |" in text
    assert "## Endurance" not in text


def test_report_has_sections_for_endurance_and_simulation() -> None:
    endurance = Outcome(
        ENDURANCE_ROW,
        "endurance",
        faults=["1.0 kill worker-1", "2.0 kill worker-0", "3.0 pause registry"],
        phases={"at work": 60.0, "sent": 660.0},
        seen={"runs of apply": 1, "alerts": {"warm": 2, "cold": 3}},
    )
    simulations = [Outcome(SIMULATION_ROW, "simulation", seen={"seeds": seeds}) for seeds in (1000, 500)]
    text = report_of(endurance, *simulations)
    assert "| under load | 10 minutes |" in text
    assert "| faults | kill worker: 2, pause registry: 1 |" in text
    assert "| alerts compared with the tables | 5 |" in text
    assert "of 1,500 new seeds, 0 failed" in text
    assert "## Fault trials" not in text


def test_report_of_a_year_has_its_whole_length_and_its_operations() -> None:
    seen = {"steps": ["backup", "lose:storage!3"], "variables": ["MINUTES=35"]}
    text = report_of(
        Outcome(YEAR_ROW, "a year", 1, phases={"at work": 240.0, "sent": 1860.0}, seconds=1920.0, seen=seen)
    )
    assert "`make endurance ONLY=application SEED=1 MINUTES=35`" in text
    assert "| whole run, with its set-up | 32 minutes |" in text
    assert "| operations | 2: `backup lose:storage!3` |" in text


def test_report_keeps_the_published_results_that_were_not_run_again() -> None:
    simulation, other = Outcome(SIMULATION_ROW, "simulation", seen={"seeds": 10}), Outcome(10, "another")
    published = report_of(simulation, Outcome(2, "a kill", violations=["I6: exited: a | b"]), other)
    repeated = Outcome(2, "a kill", events=5)
    assert report_of(repeated, published=published) == report_of(simulation, repeated, other)


def test_report_keeps_each_trial_under_the_run_that_has_measured_it() -> None:
    published = report_of(Outcome(1, "a kill"), Outcome(2, "a pause"))
    newer = asdict(Outcome(2, "a pause")) | {"version": "0.7.0", "at": "2026-04-01T12:00:00Z", "machine": "4 cores"}
    text = page([newer], published)
    _, new_table, old_table = text.split("### ")
    assert new_table.startswith("0.7.0, 2026-04-01, 4 cores")
    assert old_table.startswith("0.6.0, 2026-03-01, 2 cores")
    assert ("a kill" in new_table, "a pause" in new_table) == (False, True)
    assert ("a kill" in old_table, "a pause" in old_table) == (True, False)
    assert page([], text) == text
