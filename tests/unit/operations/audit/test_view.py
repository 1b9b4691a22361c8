"""Output of an audit: a summary, one line per problem, and everything as JSON."""

import json

from fluvial.cli.audit_report import audit_as_json, audit_as_text
from fluvial.deployment.ledger.balance import LedgerLine
from fluvial.operations.audit.accounts import AuditedLine, DeadLetterCount, LogAccount
from fluvial.operations.audit.auditor import Audit
from fluvial.operations.audit.views.results import AuditedView, ViewDifference


def ledger_line(*problems: str) -> AuditedLine:
    ledger = LedgerLine(
        "readings", 1, "minutes", 10, 12, records=10, marks=1, aggregated=7, duplicates=1, dead_lettered=1
    )
    letters = DeadLetterCount("readings.dead-letter", 1, cut=False)
    return AuditedLine("readings", 1, "minutes", ledger, LogAccount(0, 12, 10, 10), letters, problems, ())


def test_summary_of_a_correct_audit_counts_records_and_rows() -> None:
    view = AuditedView("minutes", equal=2, not_compared={"changed meanwhile": 4})
    text = audit_as_text(Audit((ledger_line(),), views=(view,)), by_partition=True)
    assert "readings[1]" in text
    assert text.endswith(
        "10 records in the log, each with one outcome; 2 rows of views are equal; 4 rows not compared."
    )


def test_problems_are_listed_and_counted() -> None:
    difference = ViewDifference("sensor=s1", {"count": 2}, {"count": 1})
    view = AuditedView("minutes", counts={"different": 3}, differences=(difference,))
    audit = Audit((ledger_line("3 of the log's 13 records were not counted"),), views=(view,))
    text = audit_as_text(audit, by_partition=False)
    assert "minutes readings[1]: 3 of the log's 13 records were not counted" in text
    assert "count is 1, should be 2" in text
    assert text.endswith("Problems found: 1 in the ledger, 3 in the views.")
    document = json.loads(audit_as_json(audit))
    assert (document["ok"], document["books"][0]["ok"], document["views"][0]["ok"]) == (False, False, False)
