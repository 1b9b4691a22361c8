"""Steps of a long command are forwarded, and shown as metrics."""

from fluvial.base.diagnostics.progress import ProgressMetrics, ProgressUpdate


def test_steps_are_forwarded_and_kept_as_metrics() -> None:
    reported: list[ProgressUpdate] = []
    steps = ProgressMetrics(reported.append)
    steps(ProgressUpdate("read", "records", 5, 10))
    steps(ProgressUpdate("compare", "with the table"))
    done, goal = steps.collect()
    assert (done.samples, goal.samples) == ({("read",): 5}, {("read",): 10})
    steps(ProgressUpdate.finished("read", "10 records"))
    done, goal = steps.collect()
    assert (done.samples, goal.samples) == ({("read",): 10}, {("read",): 10})
    assert len(reported) == 3
