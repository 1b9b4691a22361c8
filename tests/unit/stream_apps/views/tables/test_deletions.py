"""Records that delete a row of a changing table."""

import pytest

from fluvial import Declaration
from fluvial.testing import run


@pytest.mark.parametrize("version", ["revision", "revision, id", "id, revision"])
def test_a_deletion_without_a_version_removes_the_row(version):
    declaration = Declaration.from_sql(f"""
        CREATE TABLE items (id BIGINT PRIMARY KEY, revision BIGINT) WITH (version = '{version}');
        CREATE MATERIALIZED VIEW copied AS FROM items;""")
    records = [{"id": 1, "revision": 5}, {"id": 2, "revision": 5}, {"id": 1, "__deleted": True}]
    assert run(declaration, records).rows == [{"id": 2, "revision": 5}]
