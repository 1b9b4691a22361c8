"""Pipelines: a way to write views in Python. `translation` turns them into SQL, so nothing else knows them."""
