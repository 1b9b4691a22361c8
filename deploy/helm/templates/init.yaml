{{- if .Values.init.enabled }}
{{- $own := merge (dict "isJob" true) (deepCopy .Values.init) }}
{{- if eq (first $own.args) "apply" }}
{{- $_ := merge $own (pick (dig "worker" dict .Values.services) "cache" | deepCopy) }}
{{- end }}
{{- $job := list . "init" $own }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init
  labels: {{- include "fluvial.labels" $job | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 3
  template: {{- include "fluvial.pod" $job | nindent 4 }}
---
{{ include "fluvial.networkPolicy" $job }}
{{- end }}
