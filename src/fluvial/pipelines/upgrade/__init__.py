"""Continues the checkpoints of pipelines that release 0.1 has stored."""
