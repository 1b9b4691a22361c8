"""What services do with another declaration of a table than the applied one."""

import json
from functools import cache
from unittest import mock

import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import RegistryUnavailableError
from fluvial.base.transport.deployment import EDITED_FORMAT, DeploymentRecord, decode_deployment, encode_deployment
from fluvial.base.transport.groups import GroupPosition
from fluvial.deployment.changes import ChangeError
from fluvial.deployment.changes.services import left_out
from fluvial.deployment.changes.views.edits import unapplied
from fluvial.deployment.changes.views.edits.unapplied import UnappliedEdits
from fluvial.producers.external.history import CopyDeclaration
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.step import TableStep
from fluvial.stream_apps.views.freshness.positions import encode_positions

APPLIED = "a BIGINT, b INT"
DROPPED = "a BIGINT"
WIDENED = "a BIGINT, b DOUBLE, c TEXT"


@cache
def declare(columns):
    return Catalog([Declaration.from_sql(f"CREATE TABLE t (id INT PRIMARY KEY, {columns})")])


@pytest.fixture
def registry():
    return mock.Mock(**{"read_versions.return_value": [(1, declare(APPLIED).schema_of("t"))]})


def counts_at_start(registry, declared, running, deployment=None):
    """``running`` has the columns of the last worker. It is empty for one of 0.3, and None without a commit."""
    digest = TableStep(declare(running).tables["t"]).declaration_digest if running else ""
    position = GroupPosition("t", 0, -1 if running is None else 5, 0, 5, encode_positions({}, digest))
    with (
        mock.patch.object(unapplied, "GroupProgress") as progress,
        mock.patch.object(UnappliedEdits, "_require_no_losses") as count,
    ):
        progress.return_value.positions.return_value = [position]
        UnappliedEdits(Settings(), declare(declared), registry, deployment or DeploymentRecord()).check_start()
    return count.called


@pytest.mark.parametrize(
    ("declared", "running", "is_counted"),
    [
        pytest.param(DROPPED, APPLIED, True, id="dropped column"),
        pytest.param(DROPPED, None, True, id="expired commits"),
        pytest.param(WIDENED, APPLIED, False, id="harmless edit"),
        pytest.param(APPLIED, WIDENED, False, id="applied edit"),
        pytest.param(DROPPED, DROPPED, False, id="upgrade or rolling deployment"),
        pytest.param(DROPPED, "", False, id="upgrade from 0.3"),
    ],
)
def test_rows_are_only_counted_for_a_new_edit_that_may_lose_values(registry, declared, running, is_counted):
    assert counts_at_start(registry, declared, running) == is_counted


def test_worker_starts_while_apply_has_yet_to_register_the_edit(registry):
    assert not counts_at_start(registry, DROPPED, APPLIED, DeploymentRecord(is_altering=True))


def test_unedited_worker_needs_no_permission_for_the_subject(registry):
    registry.read_versions.side_effect = RegistryUnavailableError("forbidden")
    assert not counts_at_start(registry, APPLIED, APPLIED)


def test_reload_keeps_older_columns_but_takes_over_no_unapplied_drop(registry):
    edits = UnappliedEdits(Settings(), declare(DROPPED), registry, DeploymentRecord())
    edits.check_reload(declare(DROPPED).plans().values())
    with pytest.raises(ChangeError, match="table t has an edit that is not applied"):
        edits.check_reload(declare(APPLIED).plans().values())


def test_table_without_a_required_column_is_left_out():
    record = encode_deployment(DeploymentRecord(required_columns={"t": ["b"]}))
    assert json.loads(record)["format"] == EDITED_FORMAT
    deployment = decode_deployment(record, 0)
    assert left_out(Settings(), declare(APPLIED), deployment) == {}
    assert list(left_out(Settings(), declare(DROPPED), deployment)) == ["table:t"]


@pytest.mark.parametrize(
    ("former", "later", "is_kept"),
    [
        ("a INT", "a INT DEFAULT 2", True),
        ("a INT NOT NULL DEFAULT 1", "a INT NOT NULL", True),
        ("a INT NOT NULL", "a INT NOT NULL DEFAULT 1", False),
        ("a INT", "a INT NOT NULL DEFAULT 1", False),
        ("a INT", "a BIGINT DEFAULT 2", False),
        ("a INT", "a INT, b INT DEFAULT 2", False),
    ],
)
def test_copy_is_kept_if_only_defaults_change(former, later, is_kept):
    copies = [CopyDeclaration({}, "id", "time", declare(columns).schema_of("t")) for columns in (former, later)]
    assert copies[0].differs_only_in_defaults(copies[1]) == is_kept
