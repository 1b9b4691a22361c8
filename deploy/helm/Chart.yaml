apiVersion: v2
name: fluvial
description: fluvial's services for an existing Kafka, schema registry and Cassandra
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.27.0-0"
