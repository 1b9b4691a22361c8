"""A *snapshot* is an immutable copy of the checkpoints of tables and views. It shares their files, and needs no Kafka.

model            what a snapshot consists of
folder           how `storage.url` and backups store it
capture          reads one from the running deployment
in_flight        the records that its checkpoints have not read
keeper           takes and removes the snapshots in `storage.url`, and keeps their files
writes           the statements and imports after a snapshot that can be undone
erasures         the number that tells which snapshots may have erased ids
kept_erasures    the erasures that a restore must repeat
listed_erasures  the erasures that an import of an archive must repeat
schema_ids       a copy of the registry's schemas
records          the time of the last backup
"""
