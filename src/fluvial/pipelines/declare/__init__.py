"""What users write: pipelines, windows, joins, lookups and alert rules."""
