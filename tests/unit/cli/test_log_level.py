"""Commands that show their own progress leave out the routine messages of the services that they run."""

import pytest

from fluvial.base.diagnostics import logs
from fluvial.cli import main


@pytest.mark.parametrize(
    ("command", "configured", "expected"),
    [("apply", "", "warning"), ("apply", 'log_level = "info"', "info"), ("run", "", "info")],
)
def test_log_level_depends_on_the_command_unless_it_is_set(command, configured, expected, tmp_path, monkeypatch):
    def exit_with_level(level, *_):
        raise SystemExit(level)

    (tmp_path / "fluvial.toml").write_text(configured)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(logs, "set_up_logging", exit_with_level)
    monkeypatch.setattr(logs, "defer_logging", exit_with_level)
    monkeypatch.setattr("fluvial.services.memory.reuse_batch_memory", lambda: None)
    with pytest.raises(SystemExit, match=expected):
        main([command])
