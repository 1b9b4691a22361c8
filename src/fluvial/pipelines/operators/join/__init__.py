"""Joins of two streams (rules R110 to R117).

`inputs` copies both sides to one topic, whose order makes the result a function of the log. There, `operator` keeps them in
`buffer` until the interval of a left event is complete, and passes what `matching` makes of them to the pipeline. `pending` and
`recompute` publish new versions of joined events after late ones. `pacing` keeps the two sides of a backfill together.
`left_out` counts the right events whose fields reach no joined event.
"""
