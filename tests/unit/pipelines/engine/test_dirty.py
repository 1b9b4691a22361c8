"""Dirty marks say which rows are due."""

import numpy as np

from fluvial.pipelines.engine.dirty import DirtyFlags


def test_further_events_do_not_postpone_a_dirty_row() -> None:
    marks = DirtyFlags()
    marks.flushed_at = 10
    assert marks.take_due(np.array([1, 0]), deadline=9).tolist() == []
    marks.flushed_at = 20
    assert marks.take_due(np.array([2, 1]), deadline=10).tolist() == [0]
    assert marks.take_due(np.array([2, 1]), deadline=20).tolist() == [1]


def test_marks_follow_their_keys_to_new_ids() -> None:
    marks = DirtyFlags()
    marks.flushed_at = 10
    marks.note_published(np.arange(3), np.array([1, 5, 7]))
    marks.mark_urgent(np.array([2]))

    marks.keep(np.array([1, 2, 900]))

    assert marks.take_urgent().tolist() == [1]
    assert marks.take_urgent().tolist() == []
    assert marks.take_due(np.array([5, 8, 1]), deadline=10).tolist() == [1, 2]
