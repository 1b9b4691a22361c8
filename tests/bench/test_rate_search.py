import pytest
from rate_search import PRECISION, list_falling_rates, search_rate


@pytest.mark.parametrize("limit", [0, 10, 30, 190, 200, 1_234, 50_000])
def test_the_search_ends_just_below_the_limit(limit: int) -> None:
    assert limit / PRECISION <= search_rate(lambda rate: rate <= limit, 200) <= limit


def test_falling_rates_end_above_zero() -> None:
    assert list(list_falling_rates(105)) == [100, 80, 60, 50, 40, 30, 20, 10]
