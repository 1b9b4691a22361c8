"""A *snapshot* is an immutable copy of the checkpoints of tables and views. It shares their files, and needs no Kafka.

model      what it consists of
folder     how `storage.url` and backups store it
capture    reads one from the running deployment
in-flight records      the records that its checkpoints have not read
records    what Kafka remembers for the next one
keeper     takes and removes the snapshots in `storage.url`, and keeps their files
"""
