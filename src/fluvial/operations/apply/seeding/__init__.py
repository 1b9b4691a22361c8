"""Makes the seeds: the checkpoints with which new and rebuilt tables and views begin. `tables` is the entry."""
