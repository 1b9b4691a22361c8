"""What the test kit needs for pipelines."""
