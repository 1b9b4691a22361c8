"""What users write: topics, windows, pipelines and alert rules. `fluvial.plan` derives the rest."""
