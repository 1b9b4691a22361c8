"""Class data sharing of servers, with a shell script instead of Java."""

import subprocess
from pathlib import Path

import pytest

from fluvial.operations.cluster.java import ClassArchive

JAVA = """#!/bin/sh
for option; do case $option in
  -XX:DumpLoadedClassList=*) echo java/lang/Object >"${option#*=}" ;;
  -XX:SharedClassListFile=*) cat "${option#*=}" >/dev/null || exit 1 ;;
  -XX:SharedArchiveFile=*) archive=${option#*=} ;;
  -Xshare:dump) dump=yes ;;
esac; done
[ -z "$dump" ] || { [ ! -e "$0.fails" ] || { echo no space left >&2; exit 1; }; echo classes >"$archive"; }
"""


@pytest.fixture
def command(tmp_path: Path) -> list[str]:
    java, jar = tmp_path / "java", tmp_path / "a.jar"
    java.write_text(JAVA)
    java.chmod(0o755)
    jar.write_text("1")
    return [str(java), "-Xmx1g", "-cp", str(jar), "Main"]


def _started(command: list[str], cache: Path, *, serves: bool = True) -> tuple[str, list[str]]:
    """Start once; return the added option, without its file, and the reports."""
    reports: list[str] = []
    classes = ClassArchive("kafka", command, cache)
    argv = classes.recording_command(reports.append)
    assert [argv[0], *argv[2:]] == command
    subprocess.run(argv, check=True)
    if serves:
        classes.save()
    return argv[1].partition("=")[0], reports


def test_second_start_archives_the_classes_of_the_first(command: list[str], tmp_path: Path) -> None:
    assert ClassArchive("kafka", command, tmp_path).command() == tuple(command)
    assert _started(command, tmp_path) == ("-XX:DumpLoadedClassList", [])
    option, [reports] = _started(command, tmp_path)
    assert option == "-XX:SharedArchiveFile"
    assert "once" in reports
    assert _started(command, tmp_path) == ("-XX:SharedArchiveFile", [])
    assert ClassArchive("kafka", command, tmp_path).command()[1].startswith("-XX:SharedArchiveFile=")


def test_classes_of_a_failed_start_are_ignored(command: list[str], tmp_path: Path) -> None:
    _started(command, tmp_path, serves=False)
    assert _started(command, tmp_path) == ("-XX:DumpLoadedClassList", [])


def test_changed_jar_replaces_the_archive(command: list[str], tmp_path: Path) -> None:
    _started(command, tmp_path)
    _started(command, tmp_path)
    Path(command[3]).write_text("version 2")
    assert _started(command, tmp_path) == ("-XX:DumpLoadedClassList", [])
    _started(command, tmp_path)
    assert len(list((tmp_path / "classes").glob("*.jsa"))) == 1


def test_server_starts_if_archiving_fails(command: list[str], tmp_path: Path) -> None:
    _started(command, tmp_path)
    fails = Path(f"{command[0]}.fails")
    fails.touch()
    option, reports = _started(command, tmp_path)
    assert option == "-XX:DumpLoadedClassList"
    assert reports[-1].endswith("no space left")
    fails.unlink()
    assert _started(command, tmp_path)[0] == "-XX:SharedArchiveFile"


def test_command_without_jars_is_unchanged(tmp_path: Path) -> None:
    assert ClassArchive("kafka", ["/bin/sh", "-c", "true"], tmp_path).recording_command(print) == (
        "/bin/sh",
        "-c",
        "true",
    )
