"""Converts the pipelines of releases up to 0.6 into views. `survey` plans that, and `conversion` carries it out."""
