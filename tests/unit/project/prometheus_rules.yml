# promtool test rules: each alert of docker/prometheus/rules.yml fires when it should, and not before. test_prometheus_rules.py runs it.
rule_files: [../../../docker/prometheus/rules.yml]
evaluation_interval: 30s

tests:
  - interval: 30s
    name: a deployment that is well alerts nobody
    input_series:
      - {series: 'up{job="fluvial", instance="worker:9464"}', values: '1x60'}
      - {series: 'fluvial_ready{service="worker", instance="worker:9464"}', values: '1x60'}
      - {series: 'fluvial_server_up{server="kafka"}', values: '1x60'}
      - {series: 'fluvial_worker_records_total{topic="iot.readings"}', values: '0+3000x60'}
      - {series: 'fluvial_worker_events_total{topic="iot.readings", view="sensor_minute", fate="aggregated"}', values: '0+2990x60'}
      - {series: 'fluvial_worker_events_total{topic="iot.readings", view="sensor_minute", fate="dead_lettered"}', values: '0x60'}
      - {series: 'fluvial_ledger_difference{topic="iot.readings", view="sensor_minute"}', values: '0x60'}
      - {series: 'kafka_consumergroup_group_lag{group="fluvial-worker", topic="iot.readings", partition="0"}', values: '100 50 0 80x57'}
      - {series: 'kafka_consumergroup_group_lag_seconds{group="fluvial-worker", topic="iot.readings", partition="0"}', values: '0.4x60'}
      - {series: 'fluvial_sink_paused_seconds{instance="sink:9464"}', values: '0x60'}
      - {series: 'fluvial_gateway_events_total{topic="iot.readings", outcome="accepted"}', values: '0+3000x60'}
      - {series: 'fluvial_gateway_events_total{topic="iot.readings", outcome="rejected"}', values: '0+3x60'}
      - {series: 'fluvial_api_requests_total{route="/v1/query", method="GET", status="200"}', values: '0+300x60'}
      - {series: 'fluvial_api_requests_total{route="/v1/query", method="GET", status="400"}', values: '0+30x60'}
    alert_rule_test:
      - {eval_time: 29m, alertname: FluvialServiceDown}
      - {eval_time: 29m, alertname: FluvialNotReady}
      - {eval_time: 29m, alertname: FluvialServerAway}
      - {eval_time: 29m, alertname: FluvialWorkerStalled}
      - {eval_time: 29m, alertname: FluvialLagGrowing}
      - {eval_time: 29m, alertname: FluvialLagOld}
      - {eval_time: 29m, alertname: FluvialLedgerDoesNotAddUp}
      - {eval_time: 29m, alertname: FluvialDeadLetters}
      - {eval_time: 29m, alertname: FluvialSinkPaused}
      - {eval_time: 29m, alertname: FluvialGatewayRejecting}
      - {eval_time: 29m, alertname: FluvialGatewayTurnsAway}
      - {eval_time: 29m, alertname: FluvialApiErrors}

  - interval: 30s
    name: a worker that stands still while records wait
    input_series:
      - {series: 'kafka_consumergroup_group_lag{group="w", topic="t", partition="0", instance="a"}', values: '0+500x60'}
      - {series: 'kafka_consumergroup_group_lag{group="w", topic="t", partition="0", instance="api"}', values: '0+500x60'}
      - {series: 'kafka_consumergroup_group_lag_seconds{group="w", topic="t", partition="0"}', values: '0+30x60'}
      - {series: 'fluvial_worker_records_total{topic="t", instance="a"}', values: '7x60'}
      - {series: 'fluvial_checkpoint_age_seconds{topic="t"}', values: '0+30x60'}
    alert_rule_test:
      - eval_time: 2m
        alertname: FluvialWorkerStalled
      - eval_time: 5m
        alertname: FluvialWorkerStalled
        exp_alerts:
          - exp_labels: {severity: critical, topic: t}
            exp_annotations:
              summary: "t has a lag of 5000 records, and none is processed."
              do: "See the worker's log. After worker.stall_seconds, the worker stops by itself."
      - eval_time: 12m
        alertname: FluvialLagOld
        exp_alerts:
          - exp_labels: {severity: warning, group: w, topic: t}
            exp_annotations:
              summary: "w is 12m 0s behind in t."
              do: "Check that it is running and ready. fluvial status --watch shows whether it catches up."
      - eval_time: 20m
        alertname: FluvialCheckpointsOld
        exp_alerts:
          - exp_labels: {severity: warning, topic: t}
            exp_annotations:
              summary: "The latest checkpoint of t is 20m 0s old."
              do: "Results are not affected, but a restart takes longer. See the worker's log for the reason."

  - interval: 30s
    name: another group lags in the worker's topic, while no new records come
    input_series:
      - {series: 'kafka_consumergroup_group_lag{group="w", topic="t", partition="0", instance="worker"}', values: '0x60'}
      - {series: 'kafka_consumergroup_group_lag{group="s", topic="t", partition="0", instance="sink"}', values: '50x60'}
      - {series: 'kafka_consumergroup_group_lag{group="s", topic="t", partition="0", instance="api"}', values: '50x60'}
      - {series: 'fluvial_worker_records_total{topic="t", instance="worker"}', values: '7x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: FluvialWorkerStalled}

  - interval: 30s
    name: a router that falls behind, and one that works off a backlog
    input_series:
      - {series: 'fluvial_router_lag{topic="orders"}', values: '0+2000x80'}
      - {series: 'fluvial_router_lag{topic="likes"}', values: '900000-2000x80'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FluvialRouterBehind}
      - eval_time: 30m
        alertname: FluvialRouterBehind
        exp_alerts:
          - exp_labels: {severity: warning, topic: orders}
            exp_annotations:
              summary: "The router of orders is falling behind: 120000 records."
              do: "Further tasks do not speed it up. Give its worker more CPU time, or divide the table."

  - interval: 30s
    name: lag that grows
    input_series:
      - {series: 'kafka_consumergroup_group_lag{group="s", topic="fluvial.m", partition="0"}', values: '0+2000x80'}
      - {series: 'kafka_consumergroup_group_lag{group="w", topic="orders.fluvial-tasks.1", partition="0"}', values: '0+1x80'}
      - {series: 'fluvial_task_lag{group="w", topic="orders.fluvial-tasks.1", instance="a"}', values: '0+3000x80'}
      - {series: 'fluvial_task_lag{group="w", topic="orders.fluvial-tasks.1", instance="b"}', values: '0+1000x80'}
    alert_rule_test:
      - eval_time: 10m
        alertname: FluvialLagGrowing
      - eval_time: 30m
        alertname: FluvialLagGrowing
        exp_alerts:
          - exp_labels: {severity: warning, group: s, topic: fluvial.m}
            exp_annotations:
              summary: "The lag of s in fluvial.m is growing: 120000 records."
              do: "Start more workers (up to the number of tasks or partitions) or, for a sink, check Cassandra."
          - exp_labels: {severity: warning, group: w, topic: orders.fluvial-tasks.1}
            exp_annotations:
              summary: "The lag of w in orders.fluvial-tasks.1 is growing: 240000 records."
              do: "Start more workers (up to the number of tasks or partitions) or, for a sink, check Cassandra."

  - interval: 30s
    name: services that are down, not ready, blocked; servers that are away
    input_series:
      - {series: 'up{job="fluvial", instance="sink:9464"}', values: '1 1 0x20'}
      - {series: 'fluvial_ready{service="worker", instance="w:9464"}', values: '1 1 0x20'}
      - {series: 'fluvial_loop_delay_seconds{service="worker", instance="w:9464"}', values: '0 0 60x20'}
      - {series: 'fluvial_server_up{server="cassandra"}', values: '1 1 0x20'}
      - {series: 'fluvial_under_replicated_partitions{topic="t"}', values: '0 0 4x20'}
      - {series: 'fluvial_copier_copied_until_seconds{topic="t"}', values: '0x20'}
    alert_rule_test:
      - eval_time: 1m30s
        alertname: FluvialServiceDown
      - eval_time: 4m
        alertname: FluvialServiceDown
        exp_alerts:
          - exp_labels: {severity: critical, job: fluvial, instance: "sink:9464"}
            exp_annotations:
              summary: "sink:9464 does not respond."
              do: "See its log. Events remain in Kafka, and the service resumes where it stopped."
      - eval_time: 4m
        alertname: FluvialNotReady
        exp_alerts:
          - exp_labels: {severity: critical, service: worker, instance: "w:9464"}
            exp_annotations:
              summary: "worker at w:9464 is running, but not ready."
              do: "See the reason at its /readyz."
      - eval_time: 4m
        alertname: FluvialLoopBlocked
        exp_alerts:
          - exp_labels: {severity: warning, service: worker, instance: "w:9464"}
            exp_annotations:
              summary: "The event loop of worker at w:9464 is 1m 0s late."
              do: "There is too little CPU time, or something blocks the loop: see py-spy dump."
      - eval_time: 4m
        alertname: FluvialServerAway
        exp_alerts:
          - exp_labels: {severity: critical, server: cassandra}
            exp_annotations:
              summary: "cassandra is unavailable."
              do: "Run fluvial doctor. Workers and sinks wait and resume automatically."
      - eval_time: 4m
        alertname: FluvialUnderReplicated
        exp_alerts:
          - exp_labels: {severity: warning, topic: t}
            exp_annotations:
              summary: "4 partitions of t are under-replicated."
              do: "A broker is down or lagging: start it, or wait until it has caught up."
      - eval_time: 5m
        alertname: FluvialCopyBehind
        exp_alerts:
          - exp_labels: {severity: warning, topic: t}
            exp_annotations:
              summary: "t is 5m 0s behind its external source."
              do: "Its views lack the newer records. Run fluvial copier, or see its log."

  - interval: 30s
    name: containers that have ended, and with them all that they showed
    input_series:
      - {series: 'fluvial_build_info{service="sink", version="1", instance="a"}', values: '1x10 _x60'}
      - {series: 'fluvial_build_info{service="copier", version="1", instance="b"}', values: '1x10 _x60'}
      - {series: 'fluvial_build_info{service="worker", version="1", instance="c"}', values: '1x10 _x60'}
      - {series: 'fluvial_build_info{service="worker", version="1", instance="d"}', values: '1x70'}
    alert_rule_test:
      - eval_time: 9m
        alertname: FluvialServiceGone
      - eval_time: 15m
        alertname: FluvialServiceGone
        exp_alerts:
          - exp_labels: {severity: critical, service: sink}
            exp_annotations:
              summary: "No sink is running; there was one within the last day."
              do: "Start it; it resumes where it stopped. If it was stopped permanently, this alert ends after a day."
          - exp_labels: {severity: critical, service: copier}
            exp_annotations:
              summary: "No copier is running; there was one within the last day."
              do: "Start it; it resumes where it stopped. If it was stopped permanently, this alert ends after a day."

  - interval: 30s
    name: a webhook that takes nothing for a while
    input_series:
      - {series: 'fluvial_webhook_deliveries_total{outcome="delivered"}', values: '0+1x20 20x40 21+1x40'}
      - {series: 'fluvial_webhook_deliveries_total{outcome="retried"}', values: '0x20 0+3x40 120x40'}
    alert_rule_test:
      - eval_time: 12m
        alertname: FluvialWebhookAway
      - eval_time: 28m
        alertname: FluvialWebhookAway
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "The webhook does not accept alerts on data: 30 attempts failed within five minutes."
              do: "See the log of fluvial alerts notify. Alerts are posted when the webhook is available again."
      - eval_time: 40m
        alertname: FluvialWebhookAway

  - interval: 30s
    name: MQTT messages at QoS 0 that the gateway drops
    input_series:
      - {series: 'fluvial_gateway_mqtt_messages_total{outcome="delivered"}', values: '0+90x60'}
      - {series: 'fluvial_gateway_mqtt_messages_total{outcome="dropped"}', values: '0x9 30x51'}
    alert_rule_test:
      - eval_time: 4m
        alertname: FluvialMqttDrops
      - eval_time: 15m
        alertname: FluvialMqttDrops
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "30 MQTT messages at QoS 0 were lost within 15 minutes."
              do: "Too many were waiting for Kafka. Publish at QoS 1 and configure the broker to grant it; it then keeps messages until Kafka has them."

  - interval: 30s
    name: ledger does not add up, dead letters
    input_series:
      - {series: 'fluvial_ledger_difference{topic="t", view="p", instance="a"}', values: '0 0 2x60'}
      - {series: 'fluvial_worker_events_total{topic="t", view="p", fate="dead_lettered"}', values: '0 0 0 5x60'}
      - {series: 'fluvial_worker_events_total{topic="t", view="q", fate="dead_lettered"}', values: '0 0 0 5x60'}
      - {series: 'fluvial_worker_events_total{topic="t", view="p", fate="aggregated"}', values: '0+90x60'}
      - {series: 'fluvial_sink_dead_lettered_total{topic="r"}', values: '0 0 0 5x60'}
      - {series: 'fluvial_set_aside_records{topic="u", kind="dead-letter"}', values: '3x10 4x60'}
    alert_rule_test:
      - eval_time: 2m
        alertname: FluvialLedgerDoesNotAddUp
        exp_alerts:
          - exp_labels: {severity: critical, topic: t, view: p}
            exp_annotations:
              summary: "p: 2 records of t are not accounted for, or counted twice."
              do: "This is a bug in fluvial: keep the log and the checkpoints, and run fluvial audit."
      - eval_time: 10m
        alertname: FluvialDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, topic: t}
            exp_annotations:
              summary: "5 records of t were dead-lettered within ten minutes."
              do: "fluvial dead-letters list shows the reasons. Fix them and redrive the records."
          - exp_labels: {severity: warning, topic: r}
            exp_annotations:
              summary: "5 records of r were dead-lettered within ten minutes."
              do: "fluvial dead-letters list shows the reasons. Fix them and redrive the records."
          - exp_labels: {severity: warning, topic: u}
            exp_annotations:
              summary: "1 records of u were dead-lettered within ten minutes."
              do: "fluvial dead-letters list shows the reasons. Fix them and redrive the records."
      - {eval_time: 29m, alertname: FluvialDeadLetters}

  - interval: 30s
    name: bad input, and a task that keeps failing
    input_series:
      - {series: 'fluvial_paused_input_partitions{group="w", topic="sales"}', values: '_ _ 2x60'}
      - {series: 'fluvial_task_failing_seconds{group="w", task="checkpoints", subject=""}', values: '0+30x60'}
    alert_rule_test:
      - {eval_time: 30s, alertname: FluvialInputPaused}
      - {eval_time: 4m, alertname: FluvialTaskFailing}
      - eval_time: 2m
        alertname: FluvialInputPaused
        exp_alerts:
          - exp_labels: {severity: critical, topic: sales}
            exp_annotations:
              summary: "sales is paused, because too many of its records are bad."
              do: "fluvial status shows the range and the first error. Correct the cause, or run fluvial dead-letters discard sales --bad-range."
      - eval_time: 6m
        alertname: FluvialTaskFailing
        exp_alerts:
          - exp_labels: {severity: warning, group: w, task: checkpoints}
            exp_annotations:
              summary: "The task checkpoints of w has been failing for 6m 0s."
              do: "fluvial status shows the error and its consequence."

  - interval: 30s
    name: a sink that pauses, retries, is slow
    input_series:
      - {series: 'fluvial_sink_paused_seconds{instance="s:9464"}', values: '0 0 60x60'}
      - {series: 'fluvial_sink_batches_total', values: '0+60x60'}
      - {series: 'fluvial_sink_retries_total', values: '0+20x60'}
      - {series: 'fluvial_sink_incomplete_tables', values: '0 0 2x60'}
      - {series: 'fluvial_sink_delay_seconds_bucket{table="m", le="60"}', values: '0x60'}
      - {series: 'fluvial_sink_delay_seconds_bucket{table="m", le="120"}', values: '0+100x60'}
      - {series: 'fluvial_sink_delay_seconds_bucket{table="m", le="+Inf"}', values: '0+100x60'}
    alert_rule_test:
      - eval_time: 30s
        alertname: FluvialSinkPaused
      - eval_time: 2m
        alertname: FluvialSinkPaused
        exp_alerts:
          - exp_labels: {severity: critical, instance: "s:9464"}
            exp_annotations:
              summary: "The sink at s:9464 has been paused for 1m 0s: Cassandra is unavailable."
              do: "Restore Cassandra. Nothing is lost; the sink resumes automatically."
      - eval_time: 2m
        alertname: FluvialRowsLost
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "2 Cassandra tables lack rows that were computed for them."
              do: "Run fluvial plan, then fluvial apply."
      - eval_time: 20m
        alertname: FluvialSinkRetries
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "25% of the writes to Cassandra are retried."
              do: "Cassandra is overloaded or lacks replicas: see nodetool tpstats and fluvial doctor."
      - eval_time: 25m
        alertname: FluvialSlowToCassandra
        exp_alerts:
          - exp_labels: {severity: warning, table: m}
            exp_annotations:
              summary: "Rows of m take 1m 59s (p99) from Kafka to Cassandra."
              do: "Start another sink, or check why Cassandra is slow."

  - interval: 30s
    name: edges that reject, turn away, fail
    input_series:
      - {series: 'fluvial_gateway_events_total{topic="t", outcome="accepted"}', values: '0+80x60'}
      - {series: 'fluvial_gateway_events_total{topic="t", outcome="rejected"}', values: '0+10x60'}
      - {series: 'fluvial_gateway_events_total{topic="t", outcome="busy"}', values: '0+10x60'}
      - {series: 'fluvial_api_requests_total{route="/v1/query", method="GET", status="200"}', values: '0+90x60'}
      - {series: 'fluvial_api_requests_total{route="/v1/query", method="GET", status="503"}', values: '0+10x60'}
      - {series: 'fluvial_webhook_deliveries_total{outcome="given_up"}', values: '0x20 3x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: FluvialGatewayRejecting
        exp_alerts:
          - exp_labels: {severity: warning, topic: t}
            exp_annotations:
              summary: "The gateway rejects 10% of the events for t as invalid."
              do: "The responses to the clients contain the reasons, for example a new field."
      - eval_time: 15m
        alertname: FluvialGatewayTurnsAway
        exp_alerts:
          - exp_labels: {severity: critical, topic: t, outcome: busy}
            exp_annotations:
              summary: "The gateway cannot accept events for t: busy."
              do: "Kafka does not acknowledge fast enough. Clients buffer events and retry."
      - eval_time: 15m
        alertname: FluvialApiErrors
        exp_alerts:
          - exp_labels: {severity: warning, route: /v1/query}
            exp_annotations:
              summary: "10% of the responses of /v1/query are errors."
              do: "See the API's log."
      - eval_time: 15m
        alertname: FluvialWebhookGivesUp
        exp_alerts:
          - exp_labels: {severity: warning, outcome: given_up}
            exp_annotations:
              summary: "Alerts on data were not delivered to the webhook."
              do: "They are stored in the topic and table of alerts: see fluvial alerts list."

  - interval: 1m
    name: a cache thrashes
    input_series:
      - {series: 'fluvial_cache_fetched_bytes_total{instance="a"}', values: '0+500x50'}
      - {series: 'fluvial_cache_fetched_bytes_total{instance="b"}', values: '0+5x50'}
      - {series: 'fluvial_cache_limit_bytes{instance="a"}', values: '500x50'}
      - {series: 'fluvial_cache_limit_bytes{instance="b"}', values: '500x50'}
    alert_rule_test:
      - {eval_time: 20m, alertname: FluvialCacheTooSmall}
      - eval_time: 45m
        alertname: FluvialCacheTooSmall
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations:
              summary: "a keeps fetching more files than its cache holds."
              do: "That is normal in a backfill. Otherwise raise worker.view_disk_mb, free space on its disk, or add workers."

  - interval: 30s
    name: workers go on without a view
    input_series:
      - {series: 'fluvial_worker_left_out_offsets{view="trips", instance="a"}', values: '30x20'}
      - {series: 'fluvial_worker_left_out_offsets{view="trips", instance="b"}', values: '12x20'}
      - {series: 'fluvial_worker_left_out_offsets{view="totals", instance="a"}', values: '0x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FluvialLeftOut}
      - eval_time: 6m
        alertname: FluvialLeftOut
        exp_alerts:
          - exp_labels: {severity: warning, view: trips}
            exp_annotations:
              summary: "trips does not run, and is 42 offsets behind."
              do: "The log of the worker and fluvial doctor say why. Run it before its records expire, or use fluvial apply --drop-removed."
  - interval: 30s
    name: a view is behind on one of its workers
    input_series:
      - {series: 'fluvial_view_lag_seconds{view="trips", instance="a"}', values: '600x20'}
      - {series: 'fluvial_view_lag_seconds{view="trips", instance="b"}', values: '0x20'}
      - {series: 'fluvial_view_lag_seconds{view="totals", instance="a"}', values: '2x20'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FluvialViewBehind}
      - eval_time: 6m
        alertname: FluvialViewBehind
        exp_alerts:
          - exp_labels: {severity: warning, view: trips}
            exp_annotations:
              summary: "View trips is 10m 0s behind."
              do: "That is normal in a backfill. Otherwise see what its cost grows with in fluvial explain, or add workers."
