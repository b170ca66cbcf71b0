{{- if (.Values.broker).replicas }}
{{- $broker := .Values.broker }}
{{- $name := printf "%s-broker" (.Release.Name | trunc 44 | trimSuffix "-") }}
{{- $labels := dict "app.kubernetes.io/name" "bookkeeper-broker" "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- $host := printf "$(POD).%s.%s.svc.%s" $name .Release.Namespace .Values.clusterDomain }}
{{- $listener := index $broker.settings "listeners" | default "PLAINTEXT" | splitList "://" | first }}
{{- $settings := dict
  "listeners" (printf "PLAINTEXT://:%d" (int $broker.port))
  "advertised.listeners" (printf "%s://%s:%d" $listener $host (int $broker.port)) }}
{{- $settings = mergeOverwrite $settings $broker.settings (dict "metrics.address" "0.0.0.0:8080") }}
# Clients bootstrap from this name, and then connect to each pod's own.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # a broker is given partitions before its probe succeeds
  selector: {{ $labels }}
  ports:
    - {name: kafka, port: {{ $broker.port }}}
    - {name: metrics, port: 8080}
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
spec:
  serviceName: {{ $name }}
  replicas: {{ $broker.replicas }}
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      terminationGracePeriodSeconds: 60
      {{- include "bookkeeper.pod" . | nindent 6 }}
      {{- with .Values.topologyKey }}
      topologySpreadConstraints:
        - {maxSkew: 1, topologyKey: {{ . }}, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {{ $labels }}}}
      {{- end }}
      containers:
        - name: broker
          command:
            - bookkeeper
            - broker
            - {{ printf "--namespace=%s" $broker.namespace | quote }}
            {{- range $key, $value := $settings }}
            {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
            - {{ printf "--override=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          {{- include "bookkeeper.container" . | nindent 10 }}
          resources: {{ toJson $broker.resources }}
          ports:
            - {name: kafka, containerPort: {{ $broker.port }}}
            - {name: metrics, containerPort: 8080}
          readinessProbe:
            httpGet: {path: /ready, port: metrics, scheme: {{ include "bookkeeper.scheme" . }}}
            timeoutSeconds: 5
          livenessProbe: # not /ready: a restart does not help while the metadata store is down
            httpGet: {path: /heartbeat, port: metrics, scheme: {{ include "bookkeeper.scheme" . }}}
            timeoutSeconds: 10
            failureThreshold: 12
          volumeMounts:
            - {name: secrets, mountPath: /etc/bookkeeper-secrets, readOnly: true}
{{- end }}
