"""Makes the timers of services fast, and records what their guards would only log."""

from collections import Counter

from fluvial.base.diagnostics.housekeeping import Housekeeping
from fluvial.base.transport.background import BackgroundTasks


class TaskWatch:
    """``runs`` counts the finished runs of each timer, and ``failures`` has the errors of all tasks."""

    def __init__(self, monkeypatch, max_seconds):
        self.runs = Counter()
        self.failures = []
        repeat = BackgroundTasks.repeat

        def repeat_faster(tasks, name, seconds, work, consequence):
            async def work_and_count():
                await work()
                self.runs[name] += 1

            repeat(tasks, name, min(seconds, max_seconds), work_and_count, consequence)
            if name not in tasks._omitted_names:
                self.runs[name] += 0

        monkeypatch.setattr(BackgroundTasks, "repeat", repeat_faster)
        monkeypatch.setattr(Housekeeping, "_note_failure", lambda _, *failure: self.failures.append(failure))

    def begin_round(self):
        """Return a function that lists the timers without a whole run since now."""
        before = self.runs.copy()
        return lambda: [name for name, count in self.runs.items() if count < before[name] + 2 and not self.failures]
