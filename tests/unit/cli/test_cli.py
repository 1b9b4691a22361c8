import subprocess
import sys
from pathlib import Path

import pytest
import typer
from confluent_kafka import KafkaError, KafkaException

from fluvial.cli import SECTIONS, build_app, main
from fluvial.cli.console import columns
from fluvial.errors import FluvialError
from fluvial.stream_apps.plan.loading import load_catalog


def _commands() -> list[str]:
    """Return the names of all commands, with the group's name for those in a group."""
    top = typer.main.get_command(build_app()).commands  # type: ignore[attr-defined]
    return [f"{name} {inner}".strip() for name, c in top.items() for inner in getattr(c, "commands", {"": None})]


@pytest.mark.parametrize("name", sorted(_commands()))
@pytest.mark.slow
def test_help_of_every_command_has_an_example(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as e:
        main([*name.split(), "--help"])
    assert e.value.code == 0
    text = capsys.readouterr().out
    assert f"Example: fluvial {name}" in text
    assert text.count("Example:") == text.count("\n\n  Example:"), "each example is a paragraph"


def test_main_help_groups_all_commands_in_80_columns(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    with pytest.raises(SystemExit):
        main(["--help"])
    _, _, commands = capsys.readouterr().out.partition("\nStart here:\n")
    assert max(map(len, commands.splitlines())) <= 80
    assert "..." not in commands
    assert "Other:" not in commands
    listed = {line.split()[0] for line in commands.splitlines() if line.startswith("  ")}
    assert listed == {name for names in SECTIONS.values() for name in names}


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as e:
        main(["--version"])
    assert e.value.code == 0
    assert capsys.readouterr().out.startswith("fluvial ")


def test_failure_prints_message_and_hint_without_traceback(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise FluvialError("the disk is full", hint="free some space")

    monkeypatch.setattr("fluvial.operations.cluster.LocalCluster.stop", fail)
    with pytest.raises(SystemExit) as e:
        main(["down"])
    assert e.value.code == 1
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == "Error: the disk is full\n  Try: free some space\n"


@pytest.mark.parametrize(
    ("error", "shown"),
    [
        (
            KafkaException(KafkaError(KafkaError._TRANSPORT, "gone")),
            [
                "Error: KafkaException: gone",
                "  Try: check the servers with `fluvial status`",
            ],
        ),
        (
            PermissionError(13, "Permission denied", "x.csv"),
            ["Error: PermissionError: [Errno 13] Permission denied: 'x.csv'"],
        ),
        (
            ModuleNotFoundError("No module named 'jgo'", name="jgo"),
            [
                "Error: this command needs the package jgo, which fluvial's container image omits",
                "  Try: run it where fluvial was installed with pip, or: pip install jgo",
            ],
        ),
    ],
)
def test_error_of_a_client_or_a_file_is_a_message(
    error: Exception, shown: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr("fluvial.operations.cluster.LocalCluster.stop", fail)
    with pytest.raises(SystemExit) as e:
        main(["down"])
    assert e.value.code == 1
    assert capsys.readouterr().err.splitlines() == shown


def test_unexpected_exception_is_not_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise KeyError("x")

    monkeypatch.setattr("fluvial.operations.cluster.LocalCluster.stop", fail)
    with pytest.raises(KeyError):
        main(["down"])


@pytest.mark.parametrize("arguments", [["nonsense"], ["up", "--nonsense"], ["up", "--brokers", "many"]])
def test_invalid_arguments_exit_with_2(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as e:
        main(arguments)
    assert e.value.code == 2
    assert "Error" in capsys.readouterr().err


@pytest.mark.parametrize("code", [0, 130])
def test_bounded_run_has_the_options_of_a_run_and_fails_if_interrupted(
    code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    from fluvial.base.transport.gaps import AcceptedGaps, Gap
    from fluvial.settings import Settings

    given: list[tuple[Settings, AcceptedGaps]] = []

    async def run(settings: Settings, _catalog: object, _report: object, accepted: AcceptedGaps) -> bool:
        given.append((settings, accepted))
        return code == 0

    monkeypatch.setattr("fluvial.services.together.run_until_caught_up", run)
    monkeypatch.setattr("fluvial.deployment.changes.declarations.load_service_catalog", load_catalog)
    with pytest.raises(SystemExit) as e:
        main(["run", "--until-caught-up", "--from-available", "t:3@5", "--http-port", "9"])
    assert e.value.code == code
    [(settings, accepted)] = given
    assert settings.watch.port == 9
    assert accepted.accepts(Gap("t", 3, 5, 8, 9))


def test_help_imports_no_large_package() -> None:
    heavy = ["aiokafka", "cassandra", "confluent_kafka", "faust", "jgo", "numba", "numpy", "pyarrow", "pydantic"]
    code = f"import sys\nimport fluvial.cli\nfluvial.cli.build_app()\nprint([m for m in {heavy!r} if m in sys.modules])"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert shown.stdout.strip() == "[]"


def test_key_with_prefix_requires_tables_that_it_can_restrict(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)

    def add(*arguments: str) -> tuple[int, str]:
        with pytest.raises(SystemExit) as e:
            main(["keys", "add", *arguments, "--prefix", "p7/"])
        captured = capsys.readouterr()
        return int(e.value.code or 0), captured.out + captured.err

    code, output = add("screen", "--read", "sensor_hour", "--read", "site_day", "--read", "deployment-status")
    assert code == 1
    assert "a prefix cannot restrict site_day, deployment-status" in output
    assert not (tmp_path / "fluvial-keys.json").exists()
    code, output = add("screen", "--read", "all-views")
    assert code == 0
    assert "read sensor_hour, sensor_latest, sensor_minute, alerts, only for ids that begin with 'p7/'" in output


def test_columns_align_text_left_and_numbers_right() -> None:
    table = columns(("NAME", "N"), [("a", "1,000"), ("long name", 7), ("b", "")])
    assert table.splitlines() == ["NAME           N", "a          1,000", "long name      7", "b"]


def test_plain_progress_repeats_no_message(capsys: pytest.CaptureFixture[str]) -> None:
    from fluvial.base.diagnostics.progress import ProgressUpdate
    from fluvial.cli.console import progress

    with progress() as report:
        for subject, message in (("a", "x"), ("a", "x"), ("b", "x"), ("a", "y"), ("a", "x")):
            report(ProgressUpdate(subject, message))
    messages = [line.partition("] ")[2] for line in capsys.readouterr().err.splitlines()]
    assert messages == ["a: x", "b: x", "a: y", "a: x"]


def test_plain_progress_rarely_repeats_messages_with_other_numbers(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    from fluvial.base.diagnostics.progress import ProgressUpdate
    from fluvial.cli import console

    now = 0.0
    monkeypatch.setattr(console.time, "monotonic", lambda: now)
    with console.progress() as report:
        for n in range(25, 0, -1):
            report(ProgressUpdate("worker", f"{n:,} records to go"))
            now += 1.0
        report(ProgressUpdate.finished("worker", "caught up"))
    messages = [line.partition("] ")[2] for line in capsys.readouterr().err.splitlines()]
    assert messages == [f"worker: {n} records to go" for n in (25, 15, 5)] + ["worker: ready: caught up"]


def test_plain_progress_reports_tenths(capsys: pytest.CaptureFixture[str]) -> None:
    from fluvial.base.diagnostics.progress import ProgressUpdate
    from fluvial.cli.console import progress

    with progress() as report:
        for i in range(1001):
            report(ProgressUpdate("jars", "fetching", i, 1000))
    lines = capsys.readouterr().err.splitlines()
    assert len(lines) == 11
    assert lines[-1].endswith("jars: fetching (1000/1000)")


def test_small_query_imports_neither_numba_nor_structlog() -> None:
    code = """
import sys
import fluvial.base.cassandra, fluvial.base.output.plotting, fluvial.base.output.tabular
from cassandra.cqltypes import UTF8Type
from fluvial.cli.settings import query_settings
from fluvial.base.query.cells import RawPage, decoded
query_settings()
[column] = decoded([RawPage((("t", UTF8Type),), 1, bytes([0, 0, 0, 1, 97]), 5)], [("t", "text")])
print(column[0], *{"numba", "structlog"} & sys.modules.keys())
"""
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "a\n"


def test_change_of_views_imports_no_converter_of_external_topics_and_no_second_http_client() -> None:
    code = """
import sys
import fluvial.operations.apply.planning.plan, fluvial.operations.apply.run
from fluvial.deployment.monitoring.servers import LIBRARIES
print(*{"fluvial.producers.external.conversion", "structlog"} & sys.modules.keys(), *LIBRARIES["registry"])
"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout == "urllib.request\n"
