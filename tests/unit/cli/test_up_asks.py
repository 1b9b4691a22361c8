"""`fluvial up FILE` asks before it loses anything, and on a terminal also before it removes views."""

import io
from contextlib import nullcontext
from unittest import mock

import pytest

from fluvial.base.transport.deployment import DeploymentRecord
from fluvial.operations.apply.changes import Applied, Change, ChangePlan, PlanOptions
from fluvial.operations.apply.run import apply_declarations
from fluvial.settings import DECLARATIONS_FILE, Settings
from support.commands import Commands, environment

CATALOG = mock.Mock(tables={}, notices=(), select_notices=lambda names: (), external_topics=lambda names: ())
REMOVAL = Change("totals", "remove", 0)
LOSS = Change("t", "alter", 0, losses=("some values",))


def apply_without_conversion(settings, catalog, options, dialog):
    apply_declarations(settings, catalog, options, dialog)
    return catalog


@pytest.mark.parametrize(
    ("change", "answer", "options", "is_applied"),
    [
        (REMOVAL, None, (), True),
        (REMOVAL, "n", (), False),
        (REMOVAL, "y", (), True),
        (REMOVAL, "n", ("--yes",), True),
        (LOSS, None, (), False),
        (LOSS, None, ("--yes",), True),
        (Change("t", "alter", 0), "n", (), True),
    ],
)
def test_up_asks_when_it_must(tmp_path, change, answer, options, is_applied):
    (tmp_path / "new.sql").write_text("CREATE TABLE t (id INT PRIMARY KEY);")
    stored = tmp_path / ".fluvial" / DECLARATIONS_FILE
    stored.parent.mkdir()
    stored.write_text("former.sql")
    stdin = io.StringIO(answer or "")
    stdin.isatty = lambda: answer is not None
    with (
        mock.patch("sys.stdin", stdin),
        mock.patch("fluvial.operations.cluster.LocalCluster.start"),
        mock.patch("fluvial.cli.cluster._print_addresses"),
        mock.patch("fluvial.cli.local_declarations.require"),
        mock.patch("fluvial.cli.local_declarations.hold_command_lease", return_value=nullcontext()),
        mock.patch("fluvial.cli.change._load", return_value=(Settings(), CATALOG, PlanOptions())),
        mock.patch("fluvial.operations.upgrade.conversion.convert_and_apply", apply_without_conversion),
        mock.patch.multiple(
            "fluvial.operations.apply.run",
            Journal=lambda _: mock.Mock(operation=None),
            require_service_permissions=mock.DEFAULT,
            plan_changes=lambda *_: ChangePlan((change,)),
            Run=lambda *_: mock.Mock(applied=Applied(), deployment=DeploymentRecord()),
        ),
        mock.patch("fluvial.operations.apply.run.carry_out") as carry_out,
    ):
        output = Commands(environment(Settings()), tmp_path).run("up", "new.sql", *options, code=None)
    assert carry_out.called == is_applied, output
    is_declined = answer == "n" and not is_applied
    assert ("former.sql" if is_declined else "new.sql") in stored.read_text()
