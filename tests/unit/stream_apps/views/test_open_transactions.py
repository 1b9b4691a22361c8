"""When workers write marks in advance, and warn of a transaction."""

from fluvial.stream_apps.views.scheduling.open_transactions import OpenTransactions


def list_marked_seconds(first_offsets_by_second):
    transactions = OpenTransactions()
    marked_seconds = []
    for second, first_offsets in enumerate(first_offsets_by_second):
        transactions.update(first_offsets, second)
        if transactions.take_due_topics(second) == {"orders"}:
            marked_seconds.append(second)
    return marked_seconds


def test_short_transactions_need_neither_marks_nor_warnings(caplog):
    assert list_marked_seconds({("orders", 0): 10 * second} for second in range(100)) == []
    assert not caplog.text


def test_marks_come_every_second_until_the_transaction_ends():
    assert list_marked_seconds([*[{("orders", 0): 7}] * 20, {}, {}]) == list(range(1, 20))


def test_transaction_that_hangs_for_a_day_costs_few_marks_and_warnings(caplog):
    assert len(list_marked_seconds([{("orders", 3): 7}] * 86_400)) < 500
    assert len(caplog.records) == 6 * 24
    assert "open for 30 s at orders[3]@7" in caplog.records[0].message
