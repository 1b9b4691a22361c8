"""Scans take turns while there are lookups, and none blocks another."""

import threading
from concurrent.futures import ThreadPoolExecutor

from fluvial.base.query import scan_turns
from fluvial.base.query.scan_turns import ScanTurns
from support.waiting import until

SECONDS = 60


def test_scans_run_at_once_without_lookups(monkeypatch):
    monkeypatch.setattr(scan_turns, "MAX_TURN_SECONDS", 2 * SECONDS)
    all_running = threading.Barrier(3, timeout=SECONDS)
    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(ScanTurns(1).run, [all_running.wait] * 3)) == [0, 1, 2]


def test_scans_alternate_page_by_page_after_a_lookup(monkeypatch):
    monkeypatch.setattr(scan_turns, "MAX_TURN_SECONDS", SECONDS)
    monkeypatch.setattr(scan_turns, "LOOKUP_SECONDS", SECONDS)
    turns = ScanTurns(1)
    turns.note_lookup()
    pages = []

    def scan():
        for _ in range(3):
            if len(pages) < 5:
                until(lambda: turns._waiting, SECONDS, "the other scan is waiting")
            pages.append(threading.get_ident())
            turns.give_way()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(turns.run, [scan, scan]))
    assert pages == pages[:2] * 3
    assert pages[0] != pages[1]


def test_a_scan_that_waits_for_a_server_blocks_no_other(monkeypatch):
    monkeypatch.setattr(scan_turns, "LOOKUP_SECONDS", SECONDS)
    turns = ScanTurns(1)
    turns.note_lookup()
    both_running = threading.Barrier(2, timeout=SECONDS)
    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(turns.run, [both_running.wait] * 2)) == [0, 1]
