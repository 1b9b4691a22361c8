"""All SQL cases of tests/cases share a deployment, and keep their rows under each scenario."""

import pytest

from support.scenarios import (
    add_columns,
    catch_up,
    drop_views_and_undo,
    expire,
    kill_and_restart,
    lose_tables_in_cassandra,
    lose_topics_of_views,
    rebuild_views,
    resize,
    restore_backup,
    run_scenarios,
)

pytestmark = pytest.mark.integration

CHANGES_AND_LOSSES = [add_columns, drop_views_and_undo, lose_tables_in_cassandra, restore_backup]


def test_cases_survive_a_restart_expiry_a_rebuild_and_a_resize(cluster_settings, tmp_path):
    run_scenarios(cluster_settings, tmp_path, [kill_and_restart, expire, rebuild_views, resize])


@pytest.mark.trial
def test_cases_survive_changes_and_losses_in_one_task(cluster_settings, tmp_path):
    run_scenarios(cluster_settings, tmp_path, [catch_up, lose_topics_of_views, expire, *CHANGES_AND_LOSSES, catch_up])


@pytest.mark.trial
def test_cases_survive_all_scenarios_in_several_tasks(cluster_settings, tmp_path):
    before_expiry = [resize, lose_topics_of_views]
    after_expiry = [rebuild_views, *reversed(CHANGES_AND_LOSSES), expire, resize, kill_and_restart]
    run_scenarios(cluster_settings, tmp_path, [*before_expiry, expire, *after_expiry])
