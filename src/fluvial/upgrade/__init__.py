"""Keeps the import paths of earlier releases working. docs/reference/formats.md lists all `upgrade` folders."""
