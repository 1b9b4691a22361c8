"""What a worker does for pipelines in the background."""
