"""What pipelines add to each layer: one file for each `fluvial.base.facets.Facet`.

A facet imports what a method needs when that is called, so that a process only loads what it uses.
"""
