"""The operators of pipelines: functions, aggregations, repartitions, joins and alerts."""
