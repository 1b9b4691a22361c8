"""The compiled window engine: functions of arrays that know nothing about Kafka."""
