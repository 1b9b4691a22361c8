"""The distributions contain the whole package, its dependencies are declared, and the Makefile installs the right form."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path
from zipfile import ZipFile

import pytest

from fluvial.base.packages import JAVA, PLOT
from support.sources import list_import_statements

ROOT = Path(__file__).parents[3]
BUILD = "import sys; from setuptools import build_meta; getattr(build_meta, sys.argv[1])(sys.argv[2])"
# Dependencies that fluvial does not import: other packages load them, or they run as a program.
LOADED_INDIRECTLY = {"httptools", "pip", "tzdata"}


def package_files() -> set[str]:
    """Return the paths of the package's files, including those in its linked folders."""
    tree = os.walk(ROOT / "src" / "fluvial", followlinks=True)
    paths = [Path(folder, name) for folder, _, names in tree if "__pycache__" not in folder for name in names]
    return {str(path.relative_to(ROOT / "src")) for path in paths}


def build(hook: str, source: Path, output: Path) -> Path:
    subprocess.run([sys.executable, "-c", BUILD, hook, output], cwd=source, check=True, capture_output=True)
    (distribution,) = output.iterdir()
    return distribution


@pytest.mark.slow
@pytest.mark.extended
def test_wheel_from_an_sdist_of_the_files_that_the_image_copies_has_the_whole_package(tmp_path: Path) -> None:
    context = tmp_path / "context"
    context.mkdir()
    for sources in re.findall(r"^COPY (?!--from)(.+) \S+$", (ROOT / "docker" / "Dockerfile").read_text(), re.MULTILINE):
        for name in sources.split():
            if (ROOT / name).is_dir():
                generated = shutil.ignore_patterns("__pycache__", "*.egg-info")
                shutil.copytree(ROOT / name, context / name, symlinks=True, ignore=generated)
            else:
                shutil.copy(ROOT / name, context)
    with tarfile.open(build("build_sdist", context, tmp_path / "sdist")) as sdist:
        assert not [member.name for member in sdist if member.issym()]
        sdist.extractall(tmp_path / "unpacked", filter="data")
    with ZipFile(build("build_wheel", next((tmp_path / "unpacked").iterdir()), tmp_path / "wheel")) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == package_files()


def normalised(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")


def imported_packages() -> set[str]:
    """Return the top-level names of the packages that fluvial imports, besides the standard library."""
    modules = set()
    for name in package_files():
        for statement in list_import_statements(ROOT / "src" / name) if name.endswith(".py") else ():
            node = statement.node
            if isinstance(node, ast.Import):
                modules |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and not node.level:
                modules.add(node.module)
    return {module.split(".")[0] for module in modules} - sys.stdlib_module_names - {"fluvial"}


@pytest.mark.slow
def test_declared_dependencies_are_the_imported_ones() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = set(map(normalised, project["dependencies"]))
    extras = [lines for name, lines in project["optional-dependencies"].items() if name not in ("test", "dev")]
    declared = required | {normalised(line) for lines in extras for line in lines}
    installed = packages_distributions()
    providers = {package: set(map(normalised, installed[package])) for package in imported_packages()}
    assert [package for package, distributions in providers.items() if not distributions & declared] == []
    assert required - set().union(*providers.values()) == LOADED_INDIRECTLY


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize(("installed", "builds_wheel"), [("__editable__.fluvial-0.1.0.pth", False), ("fluvial", True)])
def test_make_keeps_an_editable_installation_after_an_edit(installed: str, builds_wheel: bool, tmp_path: Path) -> None:
    site_packages = tmp_path / "lib" / "python3" / "site-packages"
    site_packages.mkdir(parents=True)
    (site_packages / installed).touch()
    for stamp in (".uv", ".build", ".required", ".packages", ".installed", ".wheel"):
        (tmp_path / stamp).touch()
    command = ["make", "--dry-run", "--what-if=src/fluvial/errors.py", f"VENV={tmp_path}", "unit"]
    commands = subprocess.check_output(command, cwd=ROOT, text=True)
    assert "pytest" in commands
    assert ("uv build" in commands) == builds_wheel


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
@pytest.mark.parametrize("target", ["demo", "install", "client", "unit"])
def test_only_tests_install_development_tools(target: str, tmp_path: Path) -> None:
    commands = subprocess.check_output(["make", "--dry-run", f"VENV={tmp_path}", target], cwd=ROOT, text=True)
    assert ("-r requirements.lock" in commands) == (target == "unit")


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
def test_make_containers_without_an_engine_prints_one_line(tmp_path: Path) -> None:
    command = ["make", "--no-print-directory", f"VENV={tmp_path}", "CONTAINER_ENGINE=false", "containers"]
    done = subprocess.run(
        command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False
    )
    [line] = (done.stdout + done.stderr).splitlines()
    assert "install or start Docker or Podman" in line
    assert done.returncode == 2


def test_parts_of_the_lock_are_current() -> None:
    """`make lock` updates them."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = set((ROOT / "requirements" / "required.txt").read_text().split())
    optional = set((ROOT / "requirements" / "extras.txt").read_text().split())
    assert set(map(normalised, project["dependencies"])) <= required
    for extra, requirements in project["optional-dependencies"].items():
        assert (set(map(normalised, requirements)) <= optional) == (extra not in ("test", "dev")), extra
    assert not optional & {"pytest", "mypy", "ruff", "playwright"}
    locked_lines = set((ROOT / "requirements.lock").read_text().splitlines())
    for packages in (JAVA, PLOT):
        assert packages.module not in required
        assert f"{packages.module}==" in packages.lock.read_text()
        assert set(packages.lock.read_text().splitlines()) <= locked_lines
