"""Optional work gets only the CPU time that a process can spare."""

from dataclasses import dataclass

import pytest

from fluvial.stream_apps.worker.tasks.cpu_budget import SPARE_SHARE, CpuBudget


@dataclass
class Process:
    """Its clocks, in seconds."""

    now: float = 0.0
    cpu: float = 0.0

    def __post_init__(self) -> None:
        self.budget = CpuBudget(lambda: self.now, lambda: self.cpu)

    def count_jobs(self, seconds: int, job_seconds: float, other_share: float) -> int:
        """Offer a job ten times per second."""
        jobs = 0
        for _ in range(10 * seconds):
            self.now += 0.1
            self.cpu += 0.1 * other_share
            if self.budget.has_spare_time():
                self.cpu += job_seconds
                jobs += 1
        return jobs


@pytest.mark.parametrize(("other_share", "jobs"), [(0.1, 100), (0.9, 0)])
def test_cheap_jobs_run_unless_the_process_is_busy(other_share: float, jobs: int) -> None:
    assert Process().count_jobs(10, 0.01, other_share) == jobs


def test_expensive_jobs_stay_within_the_share() -> None:
    process = Process()
    process.count_jobs(100, 0.23, 0.1)
    assert SPARE_SHARE - 0.1 < process.cpu / process.now <= SPARE_SHARE


def test_long_overload_is_forgotten_within_seconds() -> None:
    process = Process()
    process.count_jobs(100, 0.0, 2.0)
    assert process.count_jobs(2, 0.0, 0.1) > 0
