"""The repair of windows: which rows are outdated, and their recomputation (rules R90 to R97)."""
