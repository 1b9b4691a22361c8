"""Translates pipelines, lookups and alert rules into SQL. `declarations.translate` is the entry."""
