{{- with .Values.declarations }}
{{- range $file, $text := . }}
{{- if not (kindIs "string" $text) }}
{{- fail (printf "declarations.%s is not the text of a file; escape the dots of its name: --set-file 'declarations.energy\\.py=energy.py'" $file) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-declarations
  labels: {{- include "fluvial.labels" (list $ "declarations") | nindent 4 }}
data: {{ toJson . }}
{{- if $.Values.init.enabled }}
---
# The job `init` runs before the release is installed or changed, so it needs a copy that is created before it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-init-declarations
  labels: {{- include "fluvial.labels" (list $ "init") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data: {{ toJson . }}
{{- end }}
{{- end }}
