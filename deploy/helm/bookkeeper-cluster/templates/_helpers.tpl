{{- define "cluster.name" -}}
{{ .Release.Name | trunc 44 | trimSuffix "-" }}-node
{{- end }}

{{- define "cluster.labels" -}}
{app.kubernetes.io/name: bookkeeper-cluster, app.kubernetes.io/instance: {{ .Release.Name | quote }}}
{{- end }}

{{- define "cluster.domain" -}}
{{ include "cluster.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "cluster.storage" -}}
{{ list .Values.storage.size .Values.storage.className | compact | join " " }}
{{- end }}

{{- define "cluster.container" -}}
image: {{ required "set image to the image built from deploy/Dockerfile" .Values.image | quote }}
securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
resources: {{ toJson .Values.resources }}
terminationMessagePolicy: FallbackToLogsOnError
workingDir: /tmp
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: HOST, value: "$(POD).{{ include "cluster.domain" . }}"}
  - {name: BOOKKEEPER_JOIN, value: /var/lib/bookkeeper/node.join}
  - {name: BOOKIE_CONF, value: /var/lib/bookkeeper/conf/node.conf}
  {{- with (.Values.bucket).endpoint }}
  - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
  {{- end }}
  {{- with (.Values.bucket).region }}
  - {name: AWS_REGION, value: {{ quote . }}}
  {{- end }}
volumeMounts:
  - {name: data, mountPath: /var/lib/bookkeeper}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- /* Nested settings become dotted keys, so that `--set settings.broker.num.partitions=6` needs no escapes. */}}
{{- define "cluster.settings" -}}
{{- range $key, $value := .settings }}
  {{- if kindIs "map" $value }}
    {{- include "cluster.settings" (dict "prefix" (print $.prefix $key ".") "settings" $value) }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
    {{- /* toJson keeps large numbers out of exponent notation. */}}
- {{ printf "--set=%s%s=%s" $.prefix $key (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* Refuses, before Helm changes anything, what would leave data behind. */}}
{{- define "cluster.check" -}}
{{- $name := include "cluster.name" . }}
{{- $namespace := .Release.Namespace }}
{{- if or .Values.metadataServiceUri (lookup "apps/v1" "StatefulSet" $namespace (print (trimSuffix "-node" $name) "-bookie")) }}
  {{- fail "this chart runs its own etcd, and cannot take over a release with a metadataServiceUri: use the chart deploy/helm/bookkeeper" }}
{{- end }}
{{- $replicas := int .Values.replicas }}
{{- if lt $replicas 3 }}{{ fail "set replicas to 3 or more: the cluster keeps three copies, on different pods" }}{{ end }}
{{- if lt (int .Values.bookies) 1 }}{{ fail "set bookies to the number of bookies in each pod, such as 1" }}{{ end }}
{{- range list "broker" "stopped" }}
  {{- if not (kindIs "bool" (get $.Values .)) }}{{ fail (printf "set %s to true or false" .) }}{{ end }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" $namespace $name }}
  {{- $storage := get .metadata.annotations "bookkeeper/storage" }}
  {{- if ne $storage (include "cluster.storage" $) }}
    {{- fail (printf "the volumes are fixed as %q: keep storage, or follow 'Enlarge the volumes' in docs/deployments/helm-resize.md" $storage) }}
  {{- end }}
  {{- $bookies := get .metadata.annotations "bookkeeper/bookies" | atoi }}
  {{- /* A number that no pod has run can be taken back. */}}
  {{- if lt (int $.Values.bookies) $bookies }}
    {{- range until (int .spec.replicas) }}
      {{- $pod := lookup "v1" "Pod" $namespace (printf "%s-%d" $name .) }}
      {{- if and (dig "status" "phase" "" $pod | eq "Running") (dig "metadata" "annotations" "bookkeeper/bookies" "0" $pod | atoi | lt (int $.Values.bookies)) }}
        {{- fail (printf "%s has the data of more bookies, so their number cannot fall: set bookies=%d" $pod.metadata.name $bookies) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range $number := untilStep $replicas (int .spec.replicas) 1 }}
    {{- $pod := printf "%s-%d" $name $number }}
    {{- range lookup "v1" "Pod" $namespace $pod | dig "status" "containerStatuses" list }}
      {{- if and (eq .name "node") .ready }}
        {{- fail (printf "%s is in service: first run `kubectl exec %s-0 -- bookkeeper cluster retire %s.%s`" $pod $name $pod (include "cluster.domain" $)) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
