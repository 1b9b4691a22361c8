"""What the API shows of pipelines."""
