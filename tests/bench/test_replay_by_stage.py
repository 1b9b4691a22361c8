"""Where a replay agrees with a worker's stage and its repairs, and where it must not."""

import pytest
from replay_by_stage import (
    KINDS,
    WHOLE_LOG,
    count_differences,
    declare,
    draw_log,
    final_rows,
    replay_by_driver,
    replay_by_stage,
)


@pytest.mark.parametrize("kind", KINDS)
def test_declared_lateness_reproduces_the_rows_of_the_stage(kind: str) -> None:
    assert count_differences(kind, "declared", logs=1).keys() == {"equal"}


@pytest.mark.parametrize("kind", KINDS)
def test_replayed_and_repaired_rows_differ_only_in_their_offset(kind: str) -> None:
    assert count_differences(kind, "unlimited", logs=1).keys() - {"equal"} == {"source_offset"}


def test_stage_with_less_lateness_would_write_windows_that_the_worker_has_open() -> None:
    log = draw_log(0, count=600, keys=3, delayed_share=0)
    declared = declare("tumbling", 120_000)

    closed_by_worker = final_rows(replay_by_stage(declared, log, WHOLE_LOG)).keys()

    assert final_rows(replay_by_driver(declared, log, WHOLE_LOG, 0)).keys() == closed_by_worker
    assert final_rows(replay_by_stage(declare("tumbling", 0), log, WHOLE_LOG)).keys() > closed_by_worker
