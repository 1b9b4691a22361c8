{{- /* The addresses at which it may fetch the credentials of the machine's role, as JSON. Arguments as for fluvial.pod. */}}
{{- define "fluvial.metadataServices" -}}
{{- $values := (index . 0).Values }}{{ $own := index . 2 }}{{ $settings := include "fluvial.settings" . | fromJson }}
{{- $mode := dig "metadataService" "auto" $values.network | toString }}
{{- if not (has $mode (list "auto" "true" "false")) }}
{{- fail (printf "network.metadataService must be auto, true or false: %s" $mode) }}
{{- end }}
{{- $hasSecret := not (empty ($own.variables | default $values.secrets.variables)) }}
{{- $urls := list }}
{{- if and (include "fluvial.usesFiles" .) (or (eq $mode "true") (and (eq $mode "auto") (not $hasSecret))) }}
{{- $stores := include "fluvial.stores" . | fromJson }}
{{- range $url := include "fluvial.objectUrls" . | fromJsonArray }}
{{- $hasKeys := false }}
{{- range $stores }}
{{- $hasKeys = or $hasKeys (and .secret (hasPrefix (printf "%s/" (trimSuffix "/" .url)) (printf "%s/" $url))) }}
{{- end }}
{{- $urls = $hasKeys | empty | ternary (append $urls $url) $urls }}
{{- end }}
{{- end }}
{{- $text := join " " $urls }}
{{- $signsForKafka := and (eq $mode "true") (dig "kafka" "oauth_token_provider" "" $settings) }}
{{- $addresses := dict }}
{{- if or $urls $signsForKafka }}
{{- $_ := set $addresses "169.254.169.254" 80 }}
{{- end }}
{{- if or (contains "s3://" $text) $signsForKafka }}
{{- $_ := set $addresses "169.254.170.23" 80 }}{{/* EKS Pod Identity */}}
{{- end }}
{{- if contains "gs://" $text }}
{{- $_ := set $addresses "169.254.169.252" 988 }}{{/* where GKE redirects the first address, unless it has Dataplane V2 */}}
{{- end }}
{{- toJson $addresses }}
{{- end }}

{{- /* The network policy of a service or a job. Arguments as for fluvial.pod. */}}
{{- define "fluvial.networkPolicy" -}}
{{- $name := index . 1 -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ (index . 0).Release.Name }}-{{ $name }}
  labels: {{- include "fluvial.labels" . | nindent 4 }}
  {{- if eq $name "init" }}
  annotations: # it must exist before the job
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
  {{- end }}
spec:
  podSelector:
    matchLabels: {{- include "fluvial.labels" . | nindent 6 }}
  policyTypes: [Ingress, Egress]
  {{- if not (index . 2).isJob }}
  ingress:
    - ports:
        {{- range $port, $_ := include "fluvial.ports" . | fromJson }}
        - {port: {{ $port }}}
        {{- end }}
  {{- end }}
  egress:
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53}
        {{- range (index . 0).Values.network.egressPorts }}
        - {port: {{ . }}}
        {{- end }}
    {{- range $address, $port := include "fluvial.metadataServices" . | fromJson }}
    - to: [{ipBlock: {cidr: {{ $address }}/32}}]
      ports: [{port: {{ $port }}}]
    {{- end }}
{{- end }}
