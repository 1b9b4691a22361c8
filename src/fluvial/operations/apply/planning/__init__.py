"""The plan of `fluvial apply`: what has changed, why it needs a rebuild, and from which state that begins."""
