{{- /* How a probe asks for a path. Arguments: the path, and the settings of the service's HTTP server. */}}
{{- define "fluvial.probe" -}}
{{- $server := index . 1 }}
{{- if $server.tls_client_ca -}}
tcpSocket: {port: http} # the kubelet has no client certificate
{{- else -}}
httpGet: {path: {{ index . 0 }}, port: http, scheme: {{ empty $server.tls_cert | ternary "HTTP" "HTTPS" }}}
{{- end }}
{{- end }}

{{- /* The template of a service's pods, or of a job's. Arguments: the root context, its name and its values. */}}
{{- define "fluvial.pod" -}}
{{- $name := index . 1 }}{{ $own := index . 2 }}{{ $values := (index . 0).Values }}{{ $release := (index . 0).Release.Name }}
{{- $stores := include "fluvial.stores" . | fromJson }}
{{- $claim := and (include "fluvial.usesFiles" .) ($values.storage | default dict).claim }}
{{- $files := include "fluvial.files" . | fromJson }}
{{- $settings := include "fluvial.settings" . | fromJson -}}
metadata:
  labels: {{- include "fluvial.labels" . | nindent 4 }}
  {{- with $files }}
  annotations:
    fluvial/declarations: {{ toJson . | sha256sum | quote }} # a change replaces the pods
  {{- end }}
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  shareProcessNamespace: true # as process 1, a service would ignore SIGTERM while it starts
  securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
  {{- with $values.imagePullSecret }}
  imagePullSecrets: [{name: {{ . }}}]
  {{- end }}
  {{- if $own.isJob }}
  restartPolicy: Never
  {{- else }}
  terminationGracePeriodSeconds: {{ $own.graceSeconds }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- include "fluvial.labels" . | nindent 10 }}
  {{- end }}
  containers:
    - name: fluvial
      image: {{ $values.image | quote }}
      args: {{ toJson $own.args }}
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      {{- $resources := $own.resources | default dict | deepCopy }}
      {{- if and $own.cache (not (get ($own.cache | default dict) "storageClass")) }}
      {{- /* Without a request, a growing cache gets its pod evicted. One more GiB is for logs and temporary files. */}}
      {{- $disk := dig "limits" "ephemeral-storage" (printf "%vGi" (addf $own.cache.gigabytes 1)) $resources }}
      {{- $_ := merge $resources (dict "requests" (dict "ephemeral-storage" $disk)) }}
      {{- end }}
      resources: {{ toJson $resources }}
      envFrom: # later ones replace earlier ones
        {{- if include "fluvial.needsCursorSecret" . }}
        - secretRef: {name: {{ $release }}-cursors}
        {{- end }}
        {{- with $own.variables | default $values.secrets.variables }}
        - secretRef: {name: {{ . }}}
        {{- end }}
        {{- range $store, $profile := $stores }}
        {{- with $profile.secret }}
        - {prefix: FLUVIAL_STORE_{{ upper $store }}__, secretRef: {name: {{ . }}}}
        {{- end }}
        {{- end }}
      env:
        - {name: TMPDIR, value: /home/fluvial} # the root is read-only
        {{- if $files }}
        - {name: PYTHONPATH, value: /declarations}
        {{- end }}
        {{- range $section, $entries := $settings }}
        {{- range $setting, $value := kindIs "map" $entries | ternary $entries (dict "" $entries) }}
        - name: {{ printf "FLUVIAL_%s%s%s" $section ($setting | empty | ternary "" "__") $setting | upper }}
          value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
        {{- end }}
        {{- end }}
        {{- range $store, $profile := $stores }}
        {{- range $variable, $value := merge (dict "URL" $profile.url) ($profile.variables | default dict) }}
        - {name: FLUVIAL_STORE_{{ upper $store }}__{{ $variable }}, value: {{ toString $value | quote }}}
        {{- end }}
        {{- end }}
        {{- if $own.stable }}
        - {name: FLUVIAL_WORKER__INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: FLUVIAL_SINK__INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- end }}
      {{- if not $own.isJob }}
      ports:
        {{- range $port, $number := include "fluvial.ports" . | fromJson }}
        - {name: {{ $port }}, containerPort: {{ $number }}}
        {{- end }}
      {{- $server := get $settings (first $own.args) | default dict }}
      startupProbe: # a worker first compiles the aggregate classes of users
        {{- include "fluvial.probe" (list "/healthz" $server) | nindent 8 }}
        periodSeconds: 2
        failureThreshold: 150
      livenessProbe:
        {{- include "fluvial.probe" (list "/healthz" $server) | nindent 8 }}
        timeoutSeconds: 10
      readinessProbe:
        {{- include "fluvial.probe" (list "/readyz" $server) | nindent 8 }}
        timeoutSeconds: 10
      {{- if include "fluvial.isServer" . }}
      lifecycle: {preStop: {exec: {command: [sleep, "5"]}}} # until no new connections are sent here
      {{- end }}
      {{- end }}
      volumeMounts:
        - {name: work, mountPath: /home/fluvial}
        {{- if $claim }}
        - {name: storage, mountPath: /storage, readOnly: {{ eq (first $own.args) "api" }}}
        {{- end }}
        {{- if $own.cache }}
        - {name: cache, mountPath: /cache}
        {{- end }}
        {{- if $values.secrets.files }}
        - {name: files, mountPath: /etc/fluvial, readOnly: true}
        {{- end }}
        {{- if $files }}
        - {name: declarations, mountPath: /declarations, readOnly: true}
        {{- end }}
  volumes:
    - {name: work, emptyDir: {}}
    {{- with $claim }}
    - {name: storage, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
    {{- with $own.cache }}
    - name: cache
      {{- if .storageClass }}
      ephemeral:
        volumeClaimTemplate:
          spec:
            accessModes: [ReadWriteOnce]
            storageClassName: {{ .storageClass | quote }}
            resources: {requests: {storage: {{ .gigabytes }}Gi}}
      {{- else }}
      emptyDir: {sizeLimit: {{ .gigabytes }}Gi}
      {{- end }}
    {{- end }}
    {{- with $values.secrets.files }}
    - {name: files, secret: {secretName: {{ . }}, defaultMode: 0440}}
    {{- end }}
    {{- if $files }}
    - name: declarations
      configMap:
        name: {{ $release }}{{ if eq $name "init" }}-init{{ end }}-declarations
        items: [{{ range $file, $_ := $files }}{key: {{ quote $file }}, path: {{ quote $file }}}, {{ end }}]
    {{- end }}
{{- end }}
