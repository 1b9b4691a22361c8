from pathlib import Path

import pytest
from environments import UnavailableError
from releases import OTHER, THIS_RELEASE, Release, other_release
from run import take_turns

from fluvial.settings import Settings

RELEASES = [THIS_RELEASE, Release(Path("old/bin"), OTHER)]


def turns(names: list[str], repeats: int | None = None) -> list[str]:
    return [name + release.suffix for name, release in take_turns(names, RELEASES, repeats)]


def test_compared_cases_and_releases_take_turns() -> None:
    assert turns(["backfill", "clock-due", "flink-backfill"], 2) == [
        *["backfill", "backfill@other", "flink-backfill"] * 2,
        *["clock-due"] * 2,
    ]


def test_slow_cases_leave_the_later_rounds_out() -> None:
    assert turns(["social", "social-large", "social-small"]) == [
        "social",
        "social-large",
        "social-small",
        "social",
        "social-small",
    ]


def test_a_release_gets_only_the_settings_of_the_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUVIAL_WORKER__SHIPPED", "false")

    environment = THIS_RELEASE.environment(Settings.model_validate({"cassandra": {"port": 1}}))

    assert {name: value for name, value in environment.items() if name.startswith("FLUVIAL_") and "__" in name} == {
        "FLUVIAL_CASSANDRA__PORT": "1"
    }


def test_a_release_does_not_get_the_variables_of_the_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUVIAL_TEST_DATA", "data")
    assert "FLUVIAL_TEST_DATA" not in THIS_RELEASE.environment(Settings())


def test_an_unknown_release_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UnavailableError, match="is no git revision"):
        other_release(str(tmp_path / "missing"), tmp_path, print)
