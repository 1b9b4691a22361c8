"""The steps of a change. `sequence` puts them in order."""
