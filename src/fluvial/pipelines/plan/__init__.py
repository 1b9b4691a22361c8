"""Planned pipelines, with their schemas, steps and fingerprints."""
