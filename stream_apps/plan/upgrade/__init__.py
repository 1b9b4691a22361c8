"""The declarations that the conversion of pipelines adds to a deployment; see `fluvial.operations.upgrade`."""

# The name under which the deployment and its snapshots have the generated SQL.
GENERATED_FILE = "<converted pipelines>.sql"
