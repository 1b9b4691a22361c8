"""Pipelines: windows, joins and alert rules that are declared in Python, and their compiled engine."""
