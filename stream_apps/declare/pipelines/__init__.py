"""Pipelines: a way to write windowed views in Python. `translation` turns them into SQL, so no other code knows them."""
