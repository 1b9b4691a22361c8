"""What planning needs for the deployments of earlier releases.

The modules named ``released_…`` reproduce the plans with which these releases deployed views. The others have the declarations
that the conversion of pipelines adds; see `fluvial.operations.upgrade`.
"""

# The name under which the deployment and its snapshots have the generated SQL.
GENERATED_FILE = "<converted pipelines>.sql"
