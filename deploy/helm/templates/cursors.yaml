{{- /* A next page may reach another API pod, so all of them sign cursors with one secret. Upgrades keep it. */}}
{{- $name := printf "%s-cursors" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "fluvial.labels" (list . "api") | nindent 4 }}
data:
  FLUVIAL_API__CURSOR_SECRET: {{ dig "data" "FLUVIAL_API__CURSOR_SECRET" (randAlphaNum 43 | b64enc) $existing | quote }}
