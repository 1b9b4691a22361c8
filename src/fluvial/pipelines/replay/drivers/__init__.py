"""Recompute a range of a pipeline's rows from validated batches, without I/O.

The rows depend on the log below an end, on the range and on the lateness, and on nothing else: not on how the log was cut
into batches, nor on the content of any table. docs/decisions.md#replays explains why drivers use the engine directly,
and not a worker's stage.
"""
