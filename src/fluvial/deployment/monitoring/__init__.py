"""The state of a deployment: status, pipeline, health endpoints, doctor."""
