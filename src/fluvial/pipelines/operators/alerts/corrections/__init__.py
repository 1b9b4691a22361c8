"""Corrects alerts, and the state of their rules, after rows were corrected or deleted.

1. Whoever has corrected rows writes a request into their source partition (`messages`).
2. The worker reads it there, and marks the keys as pending (`pending`).
3. Its background task (`service`) evaluates the rule over the stored rows of each pending key (`evaluation`), and writes an
   answer into the same partition.
4. The worker reads the answer, takes over its state, and publishes the alerts that differ.

Requests and answers are part of the log, so alerts remain a function of the log up to an offset (rules R80 to R83).
"""
