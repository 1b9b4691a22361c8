"""What `fluvial apply` does to views."""
