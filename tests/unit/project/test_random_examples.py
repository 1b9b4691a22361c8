"""Property tests run in processes whose database drivers have background threads."""

import random
import threading

from hypothesis import given, settings
from hypothesis import strategies as st


def beside_a_thread_that_draws_jitter(number: int) -> int:
    thread = threading.Thread(target=random.random)
    thread.start()
    thread.join()
    return number


@settings(max_examples=5)
@given(st.integers(0, 9).map(beside_a_thread_that_draws_jitter))
def test_other_threads_may_use_the_global_generator(number: int) -> None:
    assert 0 <= number <= 9
