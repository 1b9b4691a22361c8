# Each alert has a summary and a next step. tests/unit/project/prometheus_rules.yml tests them. Several services report the same lag;
# max by (...) counts it once.
groups:
  - name: fluvial-services
    rules:
      - alert: FluvialServiceDown
        expr: up{job=~"fluvial.*"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not respond."
          do: "See its log. Events remain in Kafka, and the service resumes where it stopped."
      # A stopped container has no DNS name, so there is no target whose `up` could be 0.
      - alert: FluvialServiceGone
        expr: |
          count by (service) (last_over_time(fluvial_build_info[1d]))
          unless count by (service) (fluvial_build_info)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No {{ $labels.service }} is running; there was one within the last day."
          do: "Start it; it resumes where it stopped. If it was stopped permanently, this alert ends after a day."
      - alert: FluvialNotReady
        expr: fluvial_ready == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.service }} at {{ $labels.instance }} is running, but not ready."
          do: "See the reason at its /readyz."
      - alert: FluvialLoopBlocked
        expr: fluvial_loop_delay_seconds > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.service }} at {{ $labels.instance }} is {{ $value | humanizeDuration }} late."
          do: "There is too little CPU time, or something blocks the loop: see py-spy dump."
      - alert: FluvialServerAway
        expr: min by (server) (fluvial_server_up) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.server }} is unavailable."
          do: "Run fluvial doctor. Workers and sinks wait and resume automatically."
      - alert: FluvialUnderReplicated
        expr: max by (topic) (fluvial_under_replicated_partitions) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions of {{ $labels.topic }} are under-replicated."
          do: "A broker is down or lagging: start it, or wait until it has caught up."

  - name: fluvial-workers
    rules:
      # Only groups of workers: other consumers have their own lag in the same topics.
      - alert: FluvialWorkerStalled
        expr: |
          sum by (topic) (
            max by (group, topic, partition) (
              kafka_consumergroup_group_lag
              and on (group, topic) (kafka_consumergroup_group_lag and on (instance, topic) fluvial_worker_records_total)
            )
          ) > 0
          and on (topic) sum by (topic) (rate(fluvial_worker_records_total[2m])) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic }} has a lag of {{ $value }} records, and none is processed."
          do: "See the worker's log. After worker.stall_seconds, the worker stops by itself."
      # Its tasks have no lag then. A router that stands still makes its worker unready.
      - alert: FluvialRouterBehind
        expr: max by (topic) (fluvial_router_lag) > 10000 and deriv(max by (topic) (fluvial_router_lag)[10m:30s]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The router of {{ $labels.topic }} is falling behind: {{ $value }} records."
          do: "Further tasks do not speed it up. Give its worker more CPU time, or divide the table."
      # In the topic of a task, Kafka's lag counts packs. So the workers' count of events replaces it.
      - alert: FluvialLagGrowing
        expr: |
          (
            sum by (group, topic) (fluvial_task_lag)
            or sum by (group, topic) (max by (group, topic, partition) (kafka_consumergroup_group_lag))
          ) > 10000
          and deriv((
            sum by (group, topic) (fluvial_task_lag)
            or sum by (group, topic) (max by (group, topic, partition) (kafka_consumergroup_group_lag))
          )[10m:30s]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The lag of {{ $labels.group }} in {{ $labels.topic }} is growing: {{ $value }} records."
          do: "Start more workers (up to the number of tasks or partitions) or, for a sink, check Cassandra."
      - alert: FluvialLagOld
        expr: max by (group, topic) (kafka_consumergroup_group_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} is {{ $value | humanizeDuration }} behind in {{ $labels.topic }}."
          do: "Check that it is running and ready. fluvial status --watch shows whether it catches up."
      - alert: FluvialViewBehind
        expr: max by (view) (fluvial_view_lag_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "View {{ $labels.view }} is {{ $value | humanizeDuration }} behind."
          do: "That is normal in a backfill. Otherwise see what its cost grows with in fluvial explain, or add workers."
      - alert: FluvialLeftOut
        expr: sum by (view) (fluvial_worker_left_out_offsets) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.view }} does not run, and is {{ $value }} offsets behind."
          do: "The log of the worker and fluvial doctor say why. Run it before its records expire, or use fluvial apply --drop-removed."
      - alert: FluvialCacheTooSmall
        expr: increase(fluvial_cache_fetched_bytes_total[10m]) > 2 * fluvial_cache_limit_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps fetching more files than its cache holds."
          do: "That is normal in a backfill. Otherwise raise worker.view_disk_mb, free space on its disk, or add workers."
      - alert: FluvialCopyBehind
        expr: time() - max by (topic) (last_over_time(fluvial_copier_copied_until_seconds[1d])) > 120
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.topic }} is {{ $value | humanizeDuration }} behind its external source."
          do: "Its views lack the newer records. Run fluvial copier, or see its log."
      - alert: FluvialLedgerDoesNotAddUp
        expr: max by (topic, view) (fluvial_ledger_difference) != 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.view }}: {{ $value }} records of {{ $labels.topic }} are not accounted for, or counted twice."
          do: "This is a bug in fluvial: keep the log and the checkpoints, and run fluvial audit."
      - alert: FluvialInputPaused
        expr: sum by (topic) (fluvial_paused_input_partitions) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.topic }} is paused, because too many of its records are bad."
          do: "fluvial status shows the range and the first error. Correct the cause, or run fluvial dead-letters discard {{ $labels.topic }} --bad-range."
      - alert: FluvialTaskFailing
        expr: max by (group, task) (fluvial_task_failing_seconds) > 300
        labels: {severity: warning}
        annotations:
          summary: "The task {{ $labels.task }} of {{ $labels.group }} has been failing for {{ $value | humanizeDuration }}."
          do: "fluvial status shows the error and its consequence."
      - alert: FluvialDeadLetters
        expr: |
          max by (topic) (sum by (topic, view) (increase(fluvial_worker_events_total{fate="dead_lettered"}[10m]))) > 0
          or sum by (topic) (increase(fluvial_sink_dead_lettered_total[10m])) > 0
          or max by (topic) (delta(fluvial_set_aside_records{kind="dead-letter"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanize }} records of {{ $labels.topic }} were dead-lettered within ten minutes."
          do: "fluvial dead-letters list shows the reasons. Fix them and redrive the records."
      - alert: FluvialCheckpointsOld
        expr: max by (topic) (fluvial_checkpoint_age_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The latest checkpoint of {{ $labels.topic }} is {{ $value | humanizeDuration }} old."
          do: "Results are not affected, but a restart takes longer. See the worker's log for the reason."

  - name: fluvial-sinks
    rules:
      - alert: FluvialSinkPaused
        expr: fluvial_sink_paused_seconds > 30
        labels: {severity: critical}
        annotations:
          summary: "The sink at {{ $labels.instance }} has been paused for {{ $value | humanizeDuration }}: Cassandra is unavailable."
          do: "Restore Cassandra. Nothing is lost; the sink resumes automatically."
      - alert: FluvialRowsLost
        expr: max(fluvial_sink_incomplete_tables) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} Cassandra tables lack rows that were computed for them."
          do: "Run fluvial plan, then fluvial apply."
      - alert: FluvialSinkRetries
        expr: |
          sum(rate(fluvial_sink_retries_total[5m]))
          / (sum(rate(fluvial_sink_batches_total[5m])) + sum(rate(fluvial_sink_retries_total[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the writes to Cassandra are retried."
          do: "Cassandra is overloaded or lacks replicas: see nodetool tpstats and fluvial doctor."
      - alert: FluvialSlowToCassandra
        expr: histogram_quantile(0.99, sum by (le, table) (rate(fluvial_sink_delay_seconds_bucket[10m]))) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Rows of {{ $labels.table }} take {{ $value | humanizeDuration }} (p99) from Kafka to Cassandra."
          do: "Start another sink, or check why Cassandra is slow."

  - name: fluvial-edges
    rules:
      - alert: FluvialGatewayRejecting
        expr: |
          sum by (topic) (rate(fluvial_gateway_events_total{outcome="rejected"}[5m]))
          / sum by (topic) (rate(fluvial_gateway_events_total[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The gateway rejects {{ $value | humanizePercentage }} of the events for {{ $labels.topic }} as invalid."
          do: "The responses to the clients contain the reasons, for example a new field."
      - alert: FluvialGatewayTurnsAway
        expr: sum by (topic, outcome) (rate(fluvial_gateway_events_total{outcome=~"busy|unavailable"}[5m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The gateway cannot accept events for {{ $labels.topic }}: {{ $labels.outcome }}."
          do: "Kafka does not acknowledge fast enough. Clients buffer events and retry."
      - alert: FluvialMqttDrops
        expr: sum(increase(fluvial_gateway_mqtt_messages_total{outcome="dropped"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ printf \"%.0f\" $value }} MQTT messages at QoS 0 were lost within 15 minutes."
          do: "Too many were waiting for Kafka. Publish at QoS 1 and configure the broker to grant it; it then keeps messages until Kafka has them."
      - alert: FluvialApiErrors
        expr: |
          sum by (route) (rate(fluvial_api_requests_total{status=~"5.."}[5m]))
          / sum by (route) (rate(fluvial_api_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the responses of {{ $labels.route }} are errors."
          do: "See the API's log."
      - alert: FluvialWebhookGivesUp
        expr: increase(fluvial_webhook_deliveries_total{outcome="given_up"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Alerts on data were not delivered to the webhook."
          do: "They are stored in the topic and table of alerts: see fluvial alerts list."
      - alert: FluvialWebhookAway
        expr: |
          sum(increase(fluvial_webhook_deliveries_total{outcome="retried"}[5m])) > 0
          unless sum(increase(fluvial_webhook_deliveries_total{outcome="delivered"}[5m])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The webhook does not accept alerts on data: {{ printf \"%.0f\" $value }} attempts failed within five minutes."
          do: "See the log of fluvial alerts notify. Alerts are posted when the webhook is available again."
