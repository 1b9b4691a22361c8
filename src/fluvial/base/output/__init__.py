"""Results as text tables, files and plots."""
