"""`pip install` must not choose an untested version of a package whose internals are used."""

import re
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.version import Version

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]


def packages_with_contracts() -> list[str]:
    page = (ROOT / "docs/decisions.md").read_text(encoding="utf-8")
    first_cells = re.findall(r"^\|(.*?)\|", page.split("### Private interfaces")[1], re.MULTILINE)
    return re.findall(r"`(.*?)`", "".join(first_cells))


@pytest.mark.parametrize("package", packages_with_contracts())
def test_only_the_tested_minor_version_is_allowed(package: str) -> None:
    groups = [PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()]
    requirements = [Requirement(line) for group in groups for line in group]
    [allowed] = [requirement.specifier for requirement in requirements if requirement.name == package]
    tested = Version(version(package))
    assert tested in allowed
    assert f"{tested.major}.{tested.minor + 1}" not in allowed


def test_python_has_an_upper_bound() -> None:
    assert "3.99" not in SpecifierSet(PROJECT["requires-python"])


def test_only_the_tested_duckdb_is_allowed() -> None:
    assert f"duckdb=={version('duckdb')}" in PROJECT["dependencies"]
