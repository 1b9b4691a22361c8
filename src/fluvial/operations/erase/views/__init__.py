"""What `fluvial erase` does to views."""
