"""Cassandra has the checksum of each CQL file that was applied, so the statements of a released file must not change."""

from fluvial.deployment.provision.tables import list_migrations

RELEASED_CHECKSUMS = {
    "004_series.cql": "6c71f02f5aee8244",
    "005_alerts.cql": "826f8d47686ed1b8",
    "007_series_catalogue.cql": "5b7a51e93cb7a511",
    "010_store_marks.cql": "eac81db6079ecd22",
}


def test_released_files_keep_their_statements():
    checksums = {migration.name: migration.checksum[:16] for migration in list_migrations()}
    assert {name: checksums.get(name) for name in RELEASED_CHECKSUMS} == RELEASED_CHECKSUMS
