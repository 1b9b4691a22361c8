"""The planner: checks declarations, and derives topics, schemas, tables and the steps that workers run."""
