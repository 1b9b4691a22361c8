{{- /* What follows from the values of a service. Arguments of all: the root context, the service's name, its values. */}}

{{- define "fluvial.labels" -}}
app.kubernetes.io/name: fluvial
app.kubernetes.io/instance: {{ (index . 0).Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- /* The files of the declarations that it gets, as JSON. Services run the SQL that is deployed, so only jobs need SQL files,
unless a Python file names one. */}}
{{- define "fluvial.files" -}}
{{- $all := (index . 0).Values.declarations | default dict }}{{ $others := dict }}
{{- range $file, $text := $all }}
{{- if not (hasSuffix ".sql" $file) }}{{ $_ := set $others $file $text }}{{ end }}
{{- end }}
{{- or (index . 2).isJob (values $others | toJson | contains ".sql") | ternary $all $others | toJson }}
{{- end }}

{{- /* Its settings as JSON: the common ones, then its own. Without worker.declarations, all files with one are loaded. */}}
{{- define "fluvial.settings" -}}
{{- $values := (index . 0).Values }}
{{- $modules := list }}
{{- range $file, $text := include "fluvial.files" . | fromJson }}
{{- if or (hasSuffix ".sql" $file) (and (hasSuffix ".py" $file) (regexMatch "(?m)^DECLARATION\\b" $text)) }}
{{- $modules = append $modules (printf "/declarations/%s" $file) }}
{{- end }}
{{- end }}
{{- $defaults := empty $modules | ternary dict (dict "worker" (dict "declarations" (join "," $modules))) }}
{{- $storage := $values.storage | default dict }}
{{- if and $storage.url (or $storage.claim (not (regexMatch "^(s3|gs|az|hdfs)://" $storage.url))) }}
{{- fail "storage: set either url to an s3://, gs://, az:// or hdfs:// URL, or claim for a directory that all pods share" }}
{{- end }}
{{- with empty $storage.claim | ternary $storage.url "/storage" }}
{{- $_ := set $defaults "storage" (dict "url" .) }}
{{- end }}
{{- if and (eq (index . 1) "init") (index . 0).Release.IsInstall }}
{{- /* Only the first job has this default, so that no later `apply` resizes a deployment unasked. */}}
{{- $isScaled := dig "worker" "autoscale" "enabled" false $values.services }}
{{- $pods := $isScaled | ternary $values.settings.kafka.partitions (dig "worker" "replicas" 0 $values.services) }}
{{- $_ := mergeOverwrite $defaults (dict "worker" (dict "parallelism" (max 4 $pods))) }}
{{- end }}
{{- with (index . 2).cache }}
{{- /* A worker that reaches its own limit explains that; one that fills the volume is only evicted. */}}
{{- $_ := mergeOverwrite $defaults (dict "worker" (dict "view_cache_dir" "/cache" "view_disk_mb" (mulf .gigabytes 900 | int))) }}
{{- end }}
{{- $settings := mergeOverwrite $defaults (deepCopy $values.settings) (deepCopy ((index . 2).settings | default dict)) }}
{{- /* A variable has the items of a list with commas between them. */}}
{{- range $entries := $settings }}
{{- range $name, $value := kindIs "map" $entries | ternary $entries dict }}
{{- if kindIs "slice" $value }}{{ $_ := set $entries $name (join "," $value) }}{{ end }}
{{- end }}
{{- end }}
{{- if not (dig "storage" "url" "" $settings) }}
{{- fail "set storage.url or storage.claim: without a storage, no snapshot can undo a change (docs/reference/storage.md)" }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{- /* Not empty if it reads or writes the files of tables. */}}
{{- define "fluvial.usesFiles" -}}
{{- if or (index . 2).isJob (has (first (index . 2).args) (list "worker" "run" "api" "archive")) }}true{{ end }}
{{- end }}

{{- /* The URLs of object stores in its settings and arguments, as JSON. */}}
{{- define "fluvial.objectUrls" -}}
{{- $text := printf "%s %s" (include "fluvial.settings" .) (toJson (index . 2).args) }}
{{- regexFindAll "\\b(s3|gs|az)://[^\"]+" $text -1 | default list | toJson }}
{{- end }}

{{- /* The `stores` that it names in its settings or arguments, as JSON. So only the jobs of a backup get the keys of that. */}}
{{- define "fluvial.stores" -}}
{{- $text := printf "%s %s" (include "fluvial.settings" .) (toJson (index . 2).args) }}
{{- $isDoctor := eq (first (index . 2).args) "doctor" }}
{{- $stores := dict }}
{{- range $name, $store := include "fluvial.usesFiles" . | empty | ternary dict ((index . 0).Values.stores | default dict) }}
{{- if not (and (regexMatch "^[a-zA-Z0-9]+$" $name) (regexMatch "^(s3|gs|az|hdfs)://" ($store.url | default ""))) }}
{{- fail (printf "stores.%s needs a name of letters and digits, and a url with s3://, gs://, az:// or hdfs://" $name) }}
{{- end }}
{{- if or $isDoctor (regexMatch (printf "%s[/\"]" (trimSuffix "/" $store.url | regexQuoteMeta)) $text) }}
{{- $_ := set $stores $name $store }}
{{- end }}
{{- end }}
{{- toJson $stores }}
{{- end }}

{{- /* How many of its pods can have work, and what they share, as JSON. Pipelines are divided by partitions. */}}
{{- define "fluvial.limit" -}}
{{- $asJob := list (index . 0) (index . 1) (merge (dict "isJob" true) (deepCopy (index . 2))) }}
{{- $settings := include "fluvial.settings" $asJob | fromJson }}{{ $worker := $settings.worker | default dict }}
{{- $tasks := has (first (index . 2).args) (list "worker" "run") | ternary (int $worker.parallelism) 0 }}
{{- $isOnlySql := regexMatch "^([^,]+\\.sql,?)+$" ($worker.declarations | default "") }}
{{- $hasPipelines := or (not $isOnlySql) (eq (toString $worker.shipped) "true") }}
{{- $partitions := int $settings.kafka.partitions }}
{{- if gt $tasks ($hasPipelines | ternary $partitions 0) }}
{{- dict "pods" $tasks "shared" "tasks (settings.worker.parallelism)" | toJson }}
{{- else }}
{{- dict "pods" $partitions "shared" "partitions (settings.kafka.partitions)" | toJson }}
{{- end }}
{{- end }}

{{- /* The port of an address such as http://0.0.0.0:8070. Arguments: the name of the setting and its value. */}}
{{- define "fluvial.port" -}}
{{- $problem := printf "settings.%s must end with a port: %s" (index . 0) (index . 1) }}
{{- index . 1 | trimSuffix "/" | regexFind ":[0-9]+$" | trimPrefix ":" | required $problem }}
{{- end }}

{{- /* Its ports by name, as JSON. One without a server has only that of /metrics, /healthz and /readyz. */}}
{{- define "fluvial.ports" -}}
{{- $own := index . 2 }}{{ $settings := include "fluvial.settings" . | fromJson }}
{{- $addresses := dict
    "gateway" (dict "http" "http_url" "grpc" "grpc_target")
    "api" (dict "http" "url" "mysql" "mysql_url") }}
{{- $command := first $own.args }}
{{- $ports := dict "http" $settings.watch.port }}
{{- range $port, $setting := get $addresses $command | default dict }}
{{- with dig $command $setting "" $settings }}
{{- $_ := set $ports $port (include "fluvial.port" (list (printf "%s.%s" $command $setting) .) | int) }}
{{- end }}
{{- end }}
{{- $own.ports | default $ports | toJson }}
{{- end }}

{{- /* Not empty if clients connect to it. */}}
{{- define "fluvial.isServer" -}}
{{- if or (index . 2).ports (has (first (index . 2).args) (list "gateway" "api")) }}true{{ end }}
{{- end }}

{{- /* Its consumer group, with kafka.id_prefix, as the service itself computes it. */}}
{{- define "fluvial.group" -}}
{{- $command := first (index . 2).args }}{{ $settings := include "fluvial.settings" . | fromJson }}
{{- $prefix := dig "kafka" "id_prefix" "" $settings }}
{{- $prefix }}{{ dig $command "group" (printf "fluvial-%s" $command) $settings | trimPrefix $prefix }}
{{- end }}

{{- /* Not empty if the chart provides api.cursor_secret to it. */}}
{{- define "fluvial.needsCursorSecret" -}}
{{- $api := (include "fluvial.settings" . | fromJson).api | default dict }}
{{- if and (eq (first (index . 2).args) "api") (not $api.cursor_secret) (not $api.cursor_secret_file) }}true{{ end }}
{{- end }}
