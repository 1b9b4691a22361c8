"""Key files of version 1 have other names for permissions. Their keys keep what they may do, and gain nothing."""

import json
import shutil
from pathlib import Path

import pytest

from fluvial.base.web.keys import Grant, KeyFile

RELEASED_FILE = Path(__file__).parents[3] / "data" / "key_files" / "5b494b0b.json"
ANALYSTS_KEY = "flv_85f62de1_2O15l1mRiQAk55EjW7anM3vy99hnh9tPXNux3yWnFfE"
GRANTS = [
    Grant("device", ("readings",), prefix="p7/", events_per_second=5),
    Grant("analysts", tables=("all-views",), requests_per_second=20),
    Grant("engineers", tables=("all-tables",)),
    Grant("billing", tables=("table:readings", "totals")),
    Grant("monitor", tables=("deployment-status", "alerts")),
]


@pytest.fixture
def path(tmp_path):
    return Path(shutil.copy(RELEASED_FILE, tmp_path))


def list_valid_grants(path):
    return [key.grant for key in KeyFile(path).all() if key.valid]


def test_released_file_is_read_without_being_changed(path):
    assert list_valid_grants(path) == GRANTS
    assert KeyFile(path).grant(ANALYSTS_KEY) == GRANTS[1]
    assert path.read_bytes() == RELEASED_FILE.read_bytes()


def test_next_change_stores_the_converted_permissions(path):
    keys_before = KeyFile(path).all()

    KeyFile(path).add("new", (), tables=("all", "pipeline"))  # the names of two views

    *old_keys, new_key = KeyFile(path).all()
    assert json.loads(path.read_text())["version"] == 2
    assert old_keys == keys_before
    assert new_key.tables == ("all", "pipeline")


@pytest.mark.parametrize("name", ["all-views", "all-tables", "deployment-status", "table:readings", "Table:readings"])
def test_name_that_meant_nothing_in_version_1_allows_nothing(path, name):
    document = json.loads(path.read_text())
    document["keys"][1]["tables"] = [name]
    path.write_text(json.dumps(document))

    grant = KeyFile(path).grant(ANALYSTS_KEY)

    assert not any(map(grant.may_read, ["totals", "raw:readings", "deployment-status", "alerts"]))
    assert not grant.may_publish("readings")
