{{- range $name, $own := .Values.services }}
{{- if $own.replicas }}
{{- $service := list $ $name $own }}
{{- $limit := include "fluvial.limit" $service | fromJson }}
{{- if and $own.stable (gt (int $own.replicas) (int $limit.pods)) }}
{{- fail (printf "services.%s.replicas: %v pods cannot share %v %s" $name $own.replicas $limit.pods $limit.shared) }}
{{- end }}
{{- $hasBridge := and (eq (first $own.args) "gateway") (dig "gateway" "mqtt_url" "" (include "fluvial.settings" $service | fromJson)) }}
{{- if and $hasBridge (gt (int $own.replicas) 1) }}
{{- fail (printf "services.%s.replicas must be 1 with gateway.mqtt_url: its pods would take each other's session at the broker" $name) }}
{{- end }}
{{- $full := printf "%s-%s" $.Release.Name $name }}
{{- $labels := include "fluvial.labels" $service }}
{{- $ports := include "fluvial.ports" $service | fromJson }}
{{- $scaled := and $own.autoscale $own.autoscale.enabled }}
---
apiVersion: apps/v1
kind: {{ if $own.stable }}StatefulSet{{ else }}Deployment{{ end }}
metadata:
  name: {{ $full }}
  labels: {{- $labels | nindent 4 }}
spec:
  {{- if not $scaled }}
  replicas: {{ $own.replicas }}
  {{- end }}
  {{- if $own.stable }}
  serviceName: {{ $full }}
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template: {{- include "fluvial.pod" $service | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $full }}
  labels: {{- $labels | nindent 4 }}
spec:
  {{- if not (include "fluvial.isServer" $service) }}
  clusterIP: None
  {{- end }}
  selector: {{- $labels | nindent 4 }}
  ports:
    {{- range $port, $number := $ports }}
    - {name: {{ $port }}, port: {{ $number }}, targetPort: {{ $port }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $full }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
{{ include "fluvial.networkPolicy" $service }}
{{- if $scaled }}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {{ $full }}
  labels: {{- $labels | nindent 4 }}
spec:
  scaleTargetRef: {kind: StatefulSet, name: {{ $full }}}
  minReplicaCount: {{ $own.replicas }}
  maxReplicaCount: {{ $limit.pods }}
  triggers:
    - type: kafka
      metadata:
        bootstrapServers: {{ join "," $.Values.settings.kafka.brokers | quote }}
        consumerGroup: {{ include "fluvial.group" $service | quote }}
        lagThreshold: {{ $own.autoscale.lag | toJson | quote }}
        excludePersistentLag: "true" # after a resize, the group keeps offsets of topics that it no longer reads
      {{- with $own.autoscale.authentication }}
      authenticationRef: {name: {{ . }}}
      {{- end }}
    {{- if has (first $own.args) (list "worker" "run") }}
    - type: metrics-api # in the topics of tasks, Kafka's lag counts packs. The workers know the events
      metadata:
        url: http://{{ $full }}.{{ $.Release.Namespace }}.svc:{{ $ports.http }}/metrics
        format: prometheus
        valueLocation: fluvial_worker_task_lag
        aggregateFromKubeServiceEndpoints: "true"
        aggregationType: sum
        targetValue: {{ $own.autoscale.lag | toJson | quote }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
