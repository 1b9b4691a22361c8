"""The state of a deployment: status, problems, health endpoints, doctor."""
