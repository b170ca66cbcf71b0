{{- include "bookkeeper.authentication" . }}
{{- $name := include "bookkeeper.name" . }}
{{- $labels := include "bookkeeper.labels" . }}
{{- $instances := include "bookkeeper.instances" . | fromJsonArray }}
{{- $count := len $instances }}
{{- $defaults := dict }}
{{- /* Without topologyKey, pods share nodes, and each must count as a machine for ledgers to be created. */}}
{{- if .Values.topologyKey }}{{ $_ := set $defaults "machineId" "$(NODE)" }}{{ end }}
{{- /* Together, a pod's journals take as much space as one does by default. */}}
{{- if gt $count 1 }}{{ $_ := set $defaults "journalMaxSizeMB" (div 2048 $count | max 32) }}{{ end }}
{{- $scheme := include "bookkeeper.scheme" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a bookie resolves its own name before it is ready
  selector: {{ $labels }}
  ports:
    {{- range $instances }}
    - {name: bookie{{ .suffix }}, port: {{ .own.bookiePort }}}
    - {name: http{{ .suffix }}, port: {{ .own.httpServerPort }}}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
  annotations: {{ include "bookkeeper.fixed" (dict "namespace" .Release.Namespace "name" $name "storage" .Values.storage "instances" $count) }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {kubectl.kubernetes.io/default-container: bookie}
    spec:
      terminationGracePeriodSeconds: 90
      {{- include "bookkeeper.pod" . | nindent 6 }}
      {{- if .Values.rackLabel }}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.rackLabel | quote }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
      {{- end }}
      {{- if or .Values.rackLabel (.Values.serviceAccount).annotations }}
      serviceAccountName: {{ $name }}
      {{- end }}
      initContainers:
        # Stops a rollout that would leave bookies behind. Rollbacks and rendered manifests bypass the chart's check.
        - name: instances
          command:
            - sh
            - -c
            - |
              test -e /ledgers/bookie-{{ add1 $count }}/current || exit 0
              echo "error: this pod has the data of more bookies than instances={{ $count }}: raise instances again" >&2
              exit 1
          {{- include "bookkeeper.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: ledgers, mountPath: /ledgers, readOnly: true}
      {{- if .Values.rackLabel }}
        - name: rack
          command: [python, -c, {{ .Files.Get "files/assign_rack.py" | toJson }}]
          args:
            {{- range $instances }}
            - {{ .id | quote }}
            {{- end }}
          {{- include "bookkeeper.container" . | nindent 10 }}
            - {name: RACK_LABEL, value: {{ .Values.rackLabel | quote }}}
            - {name: ACCOUNT_DIR, value: /etc/kubernetes-account}
          resources: {{ toJson .Values.resources }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: account, mountPath: /etc/kubernetes-account, readOnly: true}
            - {name: secrets, mountPath: /etc/bookkeeper-secrets, readOnly: true}
      {{- end }}
      {{- with .Values.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      containers:
        {{- range $instances }}
        - name: bookie{{ .suffix }}
          {{- include "bookkeeper.container" (dict "Values" $.Values "Release" $.Release "defaults" $defaults "own" .own) | nindent 10 }}
            {{- with ($.Values.bucket).endpoint }}
            - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- with ($.Values.bucket).region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
          {{- with ($.Values.bucket).secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          resources: {{ toJson $.Values.resources }}
          terminationMessagePolicy: FallbackToLogsOnError # `kubectl describe` shows why a bookie cannot start
          ports:
            - {name: bookie{{ .suffix }}, containerPort: {{ .own.bookiePort }}}
            - {name: http{{ .suffix }}, containerPort: {{ .own.httpServerPort }}}
          startupProbe: # allows an hour for journal replay
            httpGet: {path: /api/v1/bookie/is_ready, port: http{{ .suffix }}, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1800
          readinessProbe:
            httpGet: {path: /api/v1/bookie/is_ready, port: http{{ .suffix }}, scheme: {{ $scheme }}}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /heartbeat, port: http{{ .suffix }}, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 12
          volumeMounts:
            - {name: journal, mountPath: /var/lib/bookkeeper/journal{{ with .suffix }}, subPath: bookie{{ . }}{{ end }}}
            - {name: ledgers, mountPath: /var/lib/bookkeeper/ledgers{{ with .suffix }}, subPath: bookie{{ . }}{{ end }}}
            - {name: secrets, mountPath: /etc/bookkeeper-secrets, readOnly: true}
        {{- end }}
  volumeClaimTemplates:
    {{- range $volume, $storage := .Values.storage }}
    - metadata:
        name: {{ $volume }}
      spec:
        {{- include "bookkeeper.claim" $storage | nindent 8 }}
    {{- end }}
