"""Cassandra has the checksum of each CQL file that was applied, so the statements of a released file must not change."""

from fluvial.base.formats.avro.schema import SCHEMA_DIR
from fluvial.deployment.provision.tables import migrations_in

RELEASED_CHECKSUMS = {
    "001_sensor_tables.cql": "7f3c72e6a789f9d7",
    "002_social_tables.cql": "9e818cf5c787b5a0",
    "003_replays.cql": "ae85af7e37e37af1",
    "004_series.cql": "6c71f02f5aee8244",
    "005_alerts.cql": "826f8d47686ed1b8",
    "006_site_tables.cql": "0d1a6528080c128e",
    "007_series_catalogue.cql": "5b7a51e93cb7a511",
    "008_sensor_latest.cql": "f50cd5aaa0bcdc2a",
    "009_trend_tables.cql": "e95d844ac5c5a0d3",
    "010_store_marks.cql": "eac81db6079ecd22",
}


def test_released_files_keep_their_statements():
    checksums = {migration.name: migration.checksum[:16] for migration in migrations_in(SCHEMA_DIR, "fluvial")}
    assert {name: checksums.get(name) for name in RELEASED_CHECKSUMS} == RELEASED_CHECKSUMS
