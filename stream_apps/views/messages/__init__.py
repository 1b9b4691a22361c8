"""The records that workers write: marks, shuffled changes and result rows. Only these modules know their bytes."""
