"""The lower bounds in pyproject.toml fit the generated code, and each other. tests/faults/test_lowest_versions.py runs them."""

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

ROOT = Path(__file__).parents[3]


def read_lower_bounds(name):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lines = [*project["dependencies"], *(line for extra in project["optional-dependencies"].values() for line in extra)]
    requirements = [requirement for requirement in map(Requirement, lines) if re.fullmatch(name, requirement.name)]
    return {Version(bound.version) for one in requirements for bound in one.specifier if bound.operator == ">="}


def read_generated_versions(files, pattern):
    return [Version(re.search(pattern, path.read_text())[1]) for path in (ROOT / "schemas").glob(files)]


def test_lowest_protobuf_accepts_the_generated_code():
    [bound] = read_lower_bounds("protobuf")
    assert bound >= max(read_generated_versions("*_pb2.py", r"Protobuf Python Version: (\S+)"))


def test_all_packages_of_grpc_have_one_bound_that_accepts_the_generated_code():
    [bound] = read_lower_bounds(r"grpcio(-.+)?")
    assert bound >= max(read_generated_versions("*_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '(.+)'"))
