{{- /* Without a schedule, a CronJob is only the template for `kubectl create job --from`. */}}
{{- $defaults := pick (dig "worker" dict .Values.services) "cache" "resources" "settings" }}
{{- $_ := merge $defaults (dict "isJob" true "variables" .Values.init.variables) }}
{{- range $name, $own := .Values.jobs }}
{{- if or (eq $name "init") (hasKey $.Values.services $name) }}
{{- fail (printf "jobs.%s has the name of a service, or of the job init" $name) }}
{{- end }}
{{- $job := list $ $name (mergeOverwrite (deepCopy $defaults) (deepCopy $own)) }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels: {{- include "fluvial.labels" $job | nindent 4 }}
spec:
  schedule: {{ $own.schedule | default "@yearly" | quote }}
  suspend: {{ empty $own.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "fluvial.labels" $job | nindent 8 }}
    spec:
      backoffLimit: 3
      podFailurePolicy: # the command is unfinished, and its log names the next step. A repetition must not hide that
        rules: [{action: FailJob, onExitCodes: {operator: In, values: [3]}}]
      template: {{- include "fluvial.pod" $job | nindent 8 }}
---
{{ include "fluvial.networkPolicy" $job }}
{{- end }}
