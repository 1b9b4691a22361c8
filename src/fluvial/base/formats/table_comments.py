"""What the comment of a pipeline's table tells readers, which have no declarations."""

# In the comment of a table: columns such as p95 and max do not describe the same values, so R45 does not apply.
OWN_NAMES = "Quantiles are not limited by other columns."
