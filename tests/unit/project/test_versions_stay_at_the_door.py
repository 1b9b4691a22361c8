"""Writers write the newest version of a stored format, and only the folders named ``upgrade`` ask which version data has."""

import ast
import re
from pathlib import Path

import pytest

from fluvial.base.formats import versions

ROOT = Path(__file__).parents[3]
FOLDERS = ("producers", "sinks", "src", "stream_apps")
# These write the newest version, and refuse unknown ones.
DEFINITIONS = ("src/fluvial/base/formats/versions.py", "src/fluvial/base/transport/format_header.py")
FORMATS = {name for name, one in vars(versions).items() if isinstance(one, versions.StoredFormat)}
VERSION_PLACES = {"FORMAT_FIELD", "FORMAT_HEADER"}
VERSION_CONSTANT = re.compile(r"(\w+_)?FORMAT(_VERSION)?")


def is_number(node):
    value = node.value if isinstance(node, ast.Constant) else None
    return type(value) is int or (isinstance(value, str | bytes) and value.isdigit())


def is_attribute_of_format(node, name):
    return isinstance(node, ast.Attribute) and node.attr == name and getattr(node.value, "id", "") in FORMATS


def has_text(node, *texts):
    return any(isinstance(part, ast.Constant) and part.value in texts for part in ast.walk(node))


def uses_version(node):
    match node:
        case ast.Name(name):
            return name in VERSION_PLACES
        case ast.Assign([ast.Name(name)], value):
            return bool(VERSION_CONSTANT.fullmatch(name)) and is_number(value)
        case ast.Dict(keys, values):
            return any(
                key and has_text(key, "format") and is_number(one) for key, one in zip(keys, values, strict=True)
            )
        case ast.Compare(left, _, others):
            has_number = any(map(is_number, (left, *others)))
            names_newest = any(is_attribute_of_format(part, "newest") for part in ast.walk(node))
            return names_newest or (has_number and has_text(node, "format", "version"))
    return is_attribute_of_format(node, "field")


def list_uses(source):
    return [node.lineno for node in ast.walk(ast.parse(source)) if uses_version(node)]


def test_no_other_code_chooses_or_tests_a_version():
    paths = (path.relative_to(ROOT) for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))
    others = [path for path in paths if "upgrade" not in path.parts and str(path) not in DEFINITIONS]
    uses = [f"{path}:{line}" for path in others for line in list_uses((ROOT / path).read_text(encoding="utf-8"))]
    assert uses == []


@pytest.mark.parametrize(
    "source",
    [
        "GROUPED_FORMAT = 3",
        "_BARRIER_FORMAT = b'2'",
        "document = {'format': 1}",
        "document[FORMAT_FIELD] = version",
        "is_old = header_value(records, row, FORMAT_HEADER) is None",
        "is_old = int(data.get('version', 1)) == 1",
        "is_old = mark_format < MARK.newest",
        "version = document[KEY_FILE.field]",
    ],
)
def test_each_way_to_use_a_version_is_noticed(source):
    assert list_uses(source) == [1]
