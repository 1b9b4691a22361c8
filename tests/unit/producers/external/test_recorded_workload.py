"""The records of a real Debezium for a random workload give the tables of PostgreSQL."""

import json
import lzma

import pytest

from support.change_data import DATA
from support.debezium_comparison import FORMS, check_phase


@pytest.fixture(scope="module")
def recording():
    return json.loads(lzma.decompress((DATA / "debezium" / "workload.json.xz").read_bytes()))


@pytest.mark.extended
@pytest.mark.parametrize("form", FORMS)
def test_a_table_equals_that_of_postgresql_after_each_phase(recording, form):
    assert len(recording["phases"]) == 5
    for phase in recording["phases"]:
        check_phase(recording, phase, form)


def test_a_replay_after_a_snapshot_sets_no_row_back(recording):
    *_, streamed, snapshot, _ = recording["phases"]
    records = recording["records"]
    repeated = records[: snapshot["records"]] + records[recording["phases"][0]["records"] : streamed["records"]]
    check_phase(recording | {"records": repeated}, snapshot | {"records": len(repeated)}, "no schemas")
