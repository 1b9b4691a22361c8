"""Options, arguments and settings that are local paths: URLs are rejected before anything is created."""

import os
from collections.abc import Callable, Iterator
from inspect import signature
from pathlib import Path
from typing import Any, get_args, get_type_hints

import pytest
import typer

from fluvial.cli import build_app, main, options
from fluvial.client import Client
from fluvial.errors import FluvialError, SettingsError
from fluvial.paths import NotLocalError, cache_dir, local_path, private_folder
from fluvial.settings import Settings, WorkerSettings, cluster_dir, load_settings
from fluvial.stream_apps.plan.loading import load_catalog

URL = "s3://bucket/x?signature=secret"


def functions(app: typer.Typer) -> Iterator[Callable[..., Any]]:
    yield from (c.callback for c in app.registered_commands if c.callback is not None)
    for group in app.registered_groups:
        assert group.typer_instance is not None
        yield from functions(group.typer_instance)


def path_parameters() -> list[tuple[str, Any]]:
    """Return the names of all command parameters with paths, and their typer options."""
    found = []
    for function in functions(build_app()):
        hints = get_type_hints(function, include_extras=True)
        for name in signature(function).parameters:
            if hints[name] is typer.Context:
                continue
            kind, info = get_args(hints[name])[:2]
            if kind is Path or Path in get_args(kind):
                found.append((f"{function.__name__} {name}", info))
    return found


@pytest.mark.parametrize("text", ["a:b", "./a:b", "C:/data", "C://data", "./s3://x", "s3:x", "s3:/x", "/a b", "x//y"])
def test_names_with_colons_are_local_paths(text: str) -> None:
    assert local_path(text) == Path(text)


@pytest.mark.parametrize("text", ["file:///srv/a%20b", "FILE://localhost/srv/a%20b"])
def test_file_url_names_its_path(text: str) -> None:
    assert local_path(text) == Path("/srv/a b")


@pytest.mark.parametrize("text", [URL, "gs://b", "https://host/x", "abfss://c@a/x", "file://other/x", "S3://B/x"])
def test_url_is_rejected_without_its_secrets(text: str) -> None:
    with pytest.raises(NotLocalError, match=r"^to: \w+:// URLs are not supported") as e:
        local_path(text, "to")
    assert "secret" not in str(e.value)


def rejection(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> str:
    """Return the message of a command that must be rejected before it creates a file."""
    with pytest.raises(SystemExit) as e:
        main(arguments)
    message = capsys.readouterr().err
    assert e.value.code == 2, message
    assert os.listdir() == []
    return message


def test_every_path_of_a_command_is_checked() -> None:
    checks = {
        options.any_path,
        options.input_path,
        options.directory,
        options.existing_directory,
        options.existing_file,
    }
    found = path_parameters()
    assert len(found) >= 8
    assert [name for name, info in found if info.parser not in checks] == []


@pytest.mark.parametrize(
    ("where", "arguments"),
    [
        ("files", ["import", "iot.readings", "s3://bucket/readings.csv"]),
        ("--rejected", ["import", "iot.readings", "a.csv", "--rejected", URL]),
        ("--output", ["query", "sensor_minute", "s", "m", "--latest", "1", "--output", URL]),
        ("--output", ["plot", "sensor_minute", "s", "m", "--latest", "1", "--output", URL]),
        ("--file", ["feed", "ndjson", "--file", URL]),
        ("--buffer", ["push", "iot.readings", "--key", "k", "--buffer", URL]),
        ("--ca", ["push", "iot.readings", "--key", "k", "--ca", URL]),
    ],
)
def test_command_rejects_url_and_creates_nothing(
    where: str,
    arguments: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    printed = rejection(arguments, capsys)
    assert where in printed
    assert "s3:// URLs are not supported here, only local paths; use a local path" in printed


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("ftp://server/x", "use a local directory, or an s3://, gs://, az:// or hdfs:// URL"),
        (URL, "without options and credentials"),
    ],
)
@pytest.mark.parametrize("arguments", [["archive", "iot.readings", "--to"], ["apply", "--archive"]])
def test_archive_url_is_checked_before_anything_is_created(
    url: str,
    message: str,
    arguments: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    printed = rejection([*arguments, url], capsys)
    assert message in printed
    assert "secret" not in printed


def test_existing_files_and_directories_are_distinguished(tmp_path: Path) -> None:
    file = tmp_path / "a:b"
    file.write_text("")
    assert options.existing_file(str(file)) == file
    assert options.existing_directory(str(tmp_path)) == tmp_path
    assert options.directory(str(tmp_path / "new")) == tmp_path / "new"
    for parse, given, why in (
        (options.existing_file, tmp_path, "is a directory"),
        (options.existing_file, tmp_path / "none", "does not exist"),
        (options.directory, file, "is not a directory"),
        (options.existing_directory, tmp_path / "none", "does not exist"),
    ):
        with pytest.raises(typer.BadParameter, match=why):
            parse(str(given))


def path_settings() -> list[str]:
    return [
        f"{section}.{name}"
        for section, field in Settings.model_fields.items()
        for name, inner in getattr(field.annotation, "model_fields", {}).items()
        if inner.annotation in (Path, Path | None)
    ]


@pytest.mark.parametrize("name", path_settings())
def test_every_path_setting_rejects_url(name: str, tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match=f"setting '{name}' in the command line: s3:// URLs are not supported"):
        load_settings({name: URL}, environ={}, config_file=tmp_path / "none", cluster_file=tmp_path / "none")
    section, leaf = name.split(".")
    settings = load_settings({name: "./a:b"}, environ={}, config_file=tmp_path / "none", cluster_file=tmp_path / "none")
    assert getattr(getattr(settings, section), leaf) == Path("a:b")


def test_directories_in_the_environment_reject_url(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLUVIAL_CLUSTER_DIR", URL)
    with pytest.raises(SettingsError, match="FLUVIAL_CLUSTER_DIR: s3://"):
        cluster_dir()
    with pytest.raises(SettingsError, match="FLUVIAL_CACHE_DIR: s3://"):
        cache_dir({"FLUVIAL_CACHE_DIR": URL})


def test_client_buffer_rejects_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SettingsError, match="buffer: s3://"):
        Client("http://127.0.0.1:1", key="k", topic="t", buffer=URL)
    assert os.listdir() == []


def test_schema_directory_that_is_not_local_is_named(tmp_path: Path) -> None:
    declared = tmp_path / "declared.py"
    declared.write_text(
        "from pathlib import Path\nfrom fluvial import Declaration\n"
        "DECLARATION = Declaration(schema_dir=Path('s3://bucket/schemas'))\n"
    )
    with pytest.raises(SettingsError, match=r"schema_dir s3:/bucket/schemas is not a local directory"):
        load_catalog(Settings(worker=WorkerSettings(declarations=str(declared))))


def test_settings_can_be_passed_on_as_json() -> None:
    assert Settings.model_validate_json(Settings().model_dump_json()) == Settings()


def test_temporary_folder_is_private_and_never_a_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    folder = private_folder("ports")
    assert folder == private_folder("ports")
    folder.chmod(0o777)
    assert private_folder("ports").stat().st_mode & 0o777 == 0o700
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / f"fluvial-{os.getuid()}-members").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(FluvialError, match="not a folder of this user"):
        private_folder("members")
