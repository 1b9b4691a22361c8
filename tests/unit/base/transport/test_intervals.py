"""The finished prefix matches a model that keeps sets of offsets."""

from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.transport.fetch import FinishedPrefix


@given(
    start=st.integers(0, 1 << 50),
    lengths=st.lists(st.integers(1, 9), max_size=12),
    order=st.randoms(use_true_random=False),
    delivered_before=st.floats(0, 1),
)
def test_position_is_the_end_of_the_finished_prefix(start, lengths, order, delivered_before) -> None:
    prefix = FinishedPrefix(start)
    finished: set[int] = set()
    waiting: list[tuple[int, int]] = []
    at, todo = start, list(lengths)
    while todo or waiting:
        if todo and (not waiting or order.random() < delivered_before):
            end = at + todo.pop(0)
            prefix.deliver(at, end)
            waiting.append((at, end))
            at = end
            assert prefix.delivered == end
        else:
            first, end = waiting.pop(order.randrange(len(waiting)))
            assert first in prefix
            assert prefix.finish(first)
            assert first not in prefix
            assert not prefix.finish(first)
            finished |= set(range(first, end))
        expected = start
        while expected in finished:
            expected += 1
        assert prefix.position == expected
        assert len(prefix) == len(waiting)
    assert prefix.position == at


def test_unknown_delivery_does_not_count() -> None:
    prefix = FinishedPrefix(7)
    assert not prefix.finish("stale")
    assert prefix.position == 7


def test_part_of_a_delivery_only_counts_after_all_earlier_ones() -> None:
    prefix = FinishedPrefix(0)
    prefix.deliver("first", 10)
    prefix.deliver("second", 20)
    prefix.finish_part(10, 15)
    assert prefix.committable == 0
    prefix.finish_part(0, 5)
    assert prefix.committable == 5
    prefix.finish("first")
    prefix.finish_part(10, 17)
    assert (prefix.position, prefix.committable) == (10, 17)
    prefix.limit_commits(10)
    assert prefix.committable == 10
