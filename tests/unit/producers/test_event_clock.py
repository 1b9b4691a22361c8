"""The clock of gateways and feeds on machines with a wrong time."""

from fluvial.producers.kafka_clock import clock_from

HOUR_NS = 3_600_000_000_000


def test_clock_in_the_past_is_replaced_by_the_log_until_it_is_set() -> None:
    wall, steady = [0], [5 * HOUR_NS]
    clock_ms = clock_from(100 * 3_600_000, lambda: wall[0], lambda: steady[0])
    assert clock_ms() == 100 * 3_600_000
    steady[0] += HOUR_NS
    assert clock_ms() == 101 * 3_600_000
    wall[0] = 102 * HOUR_NS  # the clock is synchronised
    assert clock_ms() == 102 * 3_600_000
    wall[0] = 50 * HOUR_NS  # the clock is set back
    assert clock_ms() == 101 * 3_600_000


def test_empty_log_does_not_change_the_clock() -> None:
    assert clock_from(0, lambda: 7_000_000, lambda: 0)() == 7
