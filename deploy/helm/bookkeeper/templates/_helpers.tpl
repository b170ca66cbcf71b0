{{- define "bookkeeper.name" -}}
{{ .Release.Name | trunc 44 | trimSuffix "-" }}-bookie
{{- end }}

{{- define "bookkeeper.labels" -}}
{app.kubernetes.io/name: bookkeeper, app.kubernetes.io/instance: {{ .Release.Name | quote }}}
{{- end }}

{{- define "bookkeeper.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  fsGroup: 10000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
volumes:
  - name: secrets
    secret:
      secretName: {{ required "set secretName to a Secret with admin.token and read-only.token" .Values.secretName | quote }}
      defaultMode: 0440
{{- end }}

{{- define "bookkeeper.host" -}}
$(POD).{{ include "bookkeeper.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- /* The context can add "defaults", which the release's settings override, and "own", which override those. */}}
{{- define "bookkeeper.container" -}}
{{- $defaults := dict
  "metadataServiceUri" (required "set metadataServiceUri to the address of ZooKeeper or etcd" .Values.metadataServiceUri)
  "advertisedAddress" (include "bookkeeper.host" .)
  "httpServerHost" "0.0.0.0"
  "httpServerAdminTokenPath" "/etc/bookkeeper-secrets/admin.token"
  "httpServerReadOnlyTokenPath" "/etc/bookkeeper-secrets/read-only.token" -}}
{{- if (.Values.backup).enabled }}{{ $_ := set $defaults "metadataBackupIntervalSec" "0" }}{{ end -}}
{{- if .Values.rackLabel }}{{ $_ := set $defaults "reppDnsResolverClass" "BookieRackAffinityMapping" }}{{ end -}}
image: {{ required "set image to the image built from deploy/Dockerfile" .Values.image | quote }}
securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
env:
  - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: BOOKKEEPER_LOG_FORMAT, value: json}
  {{- /* toJson keeps large numbers out of exponent notation. */}}
  {{- range $key, $value := mergeOverwrite $defaults (.defaults | default dict) .Values.settings (.own | default dict) }}
  {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
  - {name: BK_{{ $key }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
  {{- end }}
{{- end }}

{{- /* The bookies of one pod, as JSON. The first keeps its names and directories when others are added. */}}
{{- define "bookkeeper.instances" -}}
{{- $settings := .Values.settings }}
{{- $wanted := kindIs "invalid" .Values.instances | ternary 1 .Values.instances | toString }}
{{- if not (regexMatch "^[1-9][0-9]{0,2}$" $wanted) }}
  {{- fail (printf "instances=%s: set it to the number of bookies in each pod, such as 1" $wanted) }}
{{- end }}
{{- $count := atoi $wanted }}
{{- $port := $settings.bookiePort | default 3181 | int }}
{{- $httpPort := $settings.httpServerPort | default 8080 | int }}
{{- if lt (sub (max $port $httpPort) (min $port $httpPort)) $count }}
  {{- fail (printf "instances=%d needs consecutive ports: set bookiePort and httpServerPort at least %d apart" $count $count) }}
{{- end }}
{{- $host := $settings.advertisedAddress | default (include "bookkeeper.host" .) }}
{{- $found := list }}
{{- range $index := until $count }}
  {{- $suffix := eq $index 0 | ternary "" (printf "-%d" (add1 $index)) }}
  {{- $own := dict "bookiePort" (add $port $index | toString) "httpServerPort" (add $httpPort $index | toString) }}
  {{- with $settings.bookieId }}{{ $_ := set $own "bookieId" (print . $suffix) }}{{ end }}
  {{- $id := $own.bookieId | default (printf "%s:%s" $host $own.bookiePort) }}
  {{- $found = append $found (dict "suffix" $suffix "id" $id "own" $own) }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{- /* The scheme of the probes. certsDir turns HTTPS on, unless a setting turns it off. */}}
{{- define "bookkeeper.scheme" -}}
{{- $settings := .Values.settings }}
{{- $tls := hasKey $settings "httpServerTlsEnable" | ternary $settings.httpServerTlsEnable (not (empty $settings.certsDir)) }}
{{- eq (toString $tls) "true" | ternary "HTTPS" "HTTP" }}
{{- end }}

{{- /* Refuses, before Helm changes anything, servers that would refuse to start because they would be open. */}}
{{- define "bookkeeper.authentication" -}}
{{- $settings := .Values.settings }}
{{- $accept := "or accept that every pod which reaches them can read and delete all data with --set settings.allowUnauthenticatedAccess=true" }}
{{- if ne (toString $settings.allowUnauthenticatedAccess) "true" }}
  {{- $certificates := hasKey $settings "tlsClientAuthentication" | ternary $settings.tlsClientAuthentication (not (empty $settings.certsDir)) }}
  {{- $mutual := and (eq (toString $certificates) "true") (ne (toString $settings.tlsRequired) "false") }}
  {{- if not (or $mutual $settings.bookieAuthProviderFactoryClass) }}
    {{- fail (printf "the bookies would have no authentication: set settings.certsDir as in docs/deployments/kubernetes.md, %s" $accept) }}
  {{- end }}
  {{- if (.Values.broker).replicas }}
    {{- $own := .Values.broker.settings }}
    {{- if not (or $own.listeners (get $own "authorizer.class.name") (eq (toString $own.allowUnauthenticatedAccess) "true")) }}
      {{- fail (printf "the brokers would have no authentication: set broker.settings.listeners as in docs/deployments/kubernetes.md, %s" $accept) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "bookkeeper.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .className }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}

{{- /* Refuses, before Helm changes anything, what a running StatefulSet cannot follow. Returns its annotations. */}}
{{- define "bookkeeper.fixed" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .namespace .name }}
{{- $volumes := list }}
{{- range $volume, $storage := .storage }}
  {{- $volumes = append $volumes (list $volume $storage.size $storage.className | compact | join " ") }}
{{- end }}
{{- $storage := join ", " $volumes }}
{{- $before := dig "metadata" "annotations" "bookkeeper/storage" $storage $live }}
{{- if ne $before $storage }}
  {{- fail (printf "the volumes of %s are fixed as %q, and an upgrade cannot change them to %q: keep the values, or follow 'Enlarge the volumes' in docs/deployments/kubernetes-resize.md" .name $before $storage) }}
{{- end }}
{{- $annotations := dict "bookkeeper/storage" $storage }}
{{- with .instances }}
  {{- $running := dig "metadata" "annotations" "bookkeeper/instances" "1" $live | atoi }}
  {{- $status := $live.status | default dict }}
  {{- /* A number that never rolled out can be taken back. Each pod checks its own volume too. */}}
  {{- if and (lt . $running) $status.readyReplicas (eq $status.currentRevision $status.updateRevision) }}
    {{- fail (printf "each pod of %s has the data of %d bookies, so instances cannot fall to %d: set instances=%d" $.name $running . $running) }}
  {{- end }}
  {{- $_ := set $annotations "bookkeeper/instances" (toString .) }}
{{- end }}
{{- toJson $annotations }}
{{- end }}
