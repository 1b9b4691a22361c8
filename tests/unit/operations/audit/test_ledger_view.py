"""Checks of the ledger against the log: problems are described, and deleted records are no problem."""

from dataclasses import replace

import pytest

from fluvial.base.diagnostics.progress import ProgressMeter, format_duration
from fluvial.cli.ledger_table import LedgerRow, format_ledger
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.operations.audit.accounts import DeadLetterCount, LogAccount, check_account

LEDGER = LedgerLine(
    "readings", 0, "minute", 100, 120, records=95, marks=5, aggregated=80, duplicates=8, dead_lettered=2
)
LOG = LogAccount(begin=0, end=120, covered=100, present=95)
DEAD = DeadLetterCount("readings.dead-letter", 2, cut=False)
PLACE = ("readings", 0, "minute")


def test_correct_ledger_has_no_problems_but_notes_gaps() -> None:
    line = check_account(PLACE, LEDGER, LOG, DEAD)
    assert line.problems == ()
    assert line.notes == ("5 offsets hold no record (transaction markers, compaction)",)
    assert line.waiting == 20


@pytest.mark.parametrize(
    ("ledger", "log", "dead", "words"),
    [
        ({"duplicates": 7}, {}, {}, "1 of 95 records read have no outcome"),
        ({"aggregated": 82}, {}, {}, "2 more outcomes than the 95 records read"),
        ({"records": 94, "marks": 4}, {}, {}, "1 of the log's 95 records were not counted"),
        ({"records": 96, "marks": 6}, {}, {}, "1 more records were counted than the log has (95)"),
        ({}, {}, {"records": 0}, "2 of 2 dead letters are not in readings.dead-letter"),
        ({}, {}, {"records": 3, "cut": True}, "readings.dead-letter contains 3 dead letters, the ledger counts 2"),
        ({}, {"end": 60}, {}, "covers offset 100, but the log ends at 60. If the topic was recreated"),
        ({}, {"begin": 110, "present": 0}, {}, "10 offsets were deleted from the log before they were read"),
    ],
)
def test_each_inconsistency_is_reported(
    ledger: dict[str, int], log: dict[str, int], dead: dict[str, int], words: str
) -> None:
    line = check_account(PLACE, replace(LEDGER, **ledger), replace(LOG, **log), replace(DEAD, **dead))
    assert len(line.problems) == 1
    assert words in line.problems[0]


def test_deleted_records_are_no_problem() -> None:
    cut = replace(LOG, begin=40, present=55)
    line = check_account(PLACE, LEDGER, cut, replace(DEAD, records=0, cut=True))
    assert line.problems == ()
    assert [note.partition(" ")[0] for note in line.notes] == ["the", "5", "readings.dead-letter"]
    too_few = check_account(PLACE, replace(LEDGER, records=50, marks=0, aggregated=40), cut, DEAD)
    assert too_few.problems == ("5 of the log's 55 records were not counted",)


def test_dead_letters_of_older_generations_are_no_problem() -> None:
    assert check_account(PLACE, LEDGER, LOG, replace(DEAD, records=5)).problems
    assert check_account(PLACE, LEDGER, LOG, replace(DEAD, records=5, shared=True)).problems == ()
    assert check_account(PLACE, LEDGER, LOG, replace(DEAD, records=1, shared=True)).problems


def test_partition_without_checkpoint_is_waiting_or_empty() -> None:
    nothing = replace(LOG, covered=0, present=0)
    assert check_account(PLACE, None, nothing, DEAD).notes == ("nothing read yet",)
    assert check_account(PLACE, None, nothing, DEAD).waiting == 120
    assert check_account(PLACE, None, replace(nothing, end=0), DEAD).notes == ("empty",)


def test_meter_reports_rate_and_remaining_time() -> None:
    now = [0.0]
    messages: list[str] = []
    meter = ProgressMeter(
        lambda step: messages.append(f"{step.message} {step.done}/{step.total}"), "x", "records", 1_000, lambda: now[0]
    )
    for _ in range(4):
        now[0] += 0.125
        meter.add(100)
    now[0] = 2.0
    meter.finish()
    assert messages == [
        "records, 800/s, 1 s left 200/1000",
        "records, 800/s, 1 s left 400/1000",
        "ready: 400 records, 200/s 0/0",
    ]


def test_durations_are_rounded_to_readable_units() -> None:
    assert [format_duration(s) for s in (0.4, 89, 90, 3600, 90 * 60, 12_345)] == [
        "0 s", "89 s", "2 min", "60 min", "1 h 30 min", "3 h 26 min",
    ]  # fmt: skip


def test_table_sums_partitions_whose_differences_cancel_each_other() -> None:
    lines = [LEDGER, replace(LEDGER, name="day", duplicates=7), replace(LEDGER, name="day", duplicates=9)]
    header, *rows = format_ledger(
        [LedgerRow(x.name, x.topic, x, {"behind": 20}, x.adds_up) for x in lines]
    ).splitlines()
    assert [row.index("readings") for row in rows] == [header.index("TOPIC")] * 2
    assert [row.split() for row in rows] == [
        ["minute", "readings", "95", "5", "80", "8", "2", "20", "yes"],
        ["day", "readings", "190", "10", "160", "16", "4", "40", "NO"],
    ]
