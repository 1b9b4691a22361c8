"""Packages that are fetched on first use come from the configured place, and only with the pinned hash."""

import hashlib
import os
import sys
from importlib.util import find_spec
from pathlib import Path
from zipfile import ZipFile

import pytest

from fluvial.base.packages import PackageSet, make_importable
from fluvial.errors import FluvialError

pytestmark = pytest.mark.slow


@pytest.fixture
def wheel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a wheel in the only folder that pip and uv are configured to search."""
    path = tmp_path / "fetched_sample-1-py3-none-any.whl"
    with ZipFile(path, "w") as archive:
        archive.writestr("fetched_sample.py", "")
        archive.writestr(
            "fetched_sample-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: fetched-sample\nVersion: 1\n"
        )
        archive.writestr("fetched_sample-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr("fetched_sample-1.dist-info/RECORD", "")
    (tmp_path / "uv.toml").write_text(f'no-index = true\nno-cache = true\nfind-links = ["{tmp_path}"]')
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.setenv("FLUVIAL_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(sys, "path", sys.path.copy())
    return path


@pytest.fixture
def packages(wheel: Path) -> PackageSet:
    lock = wheel.with_name("sample.lock")
    lock.write_text(f"fetched-sample==1 --hash=sha256:{hashlib.sha256(wheel.read_bytes()).hexdigest()}\n")
    return PackageSet("fetched_sample", lock, "do without")


@pytest.mark.extended
@pytest.mark.parametrize("installer", ["pip", "that of fluvial"])
def test_second_use_needs_no_index(
    installer: str, packages: PackageSet, wheel: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if installer == "pip":
        monkeypatch.setattr("shutil.which", lambda *_, **__: None)
    make_importable(packages)
    sys.path.pop()
    wheel.unlink()
    assert find_spec(packages.module) is None
    make_importable(packages)
    assert Path(find_spec(packages.module).origin).is_relative_to(wheel.parent / "cache")


def test_altered_wheel_is_refused(packages: PackageSet, wheel: Path) -> None:
    with ZipFile(wheel, "a") as archive:
        archive.writestr("other.py", "")
    with pytest.raises(FluvialError, match="sha256"):
        make_importable(packages)
    assert list((wheel.parent / "cache" / "packages").iterdir()) == []


def test_failed_download_names_the_alternatives(packages: PackageSet, wheel: Path) -> None:
    wheel.unlink()
    with pytest.raises(FluvialError, match="cannot download fetched_sample") as raised:
        make_importable(packages)
    assert raised.value.hint.endswith("extra [sample], or do without")
