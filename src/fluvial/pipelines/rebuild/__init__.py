"""What `fluvial apply` does to pipelines."""
