{{- if (.Values.maintenance).namespaces }}
{{- $maintenance := .Values.maintenance }}
{{- $labels := dict "app.kubernetes.io/name" "bookkeeper-maintenance" "app.kubernetes.io/instance" .Release.Name | toJson }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name | trunc 44 | trimSuffix "-" }}-maintenance
  labels: {{ $labels }}
spec:
  replicas: 1
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "bookkeeper.pod" . | nindent 6 }}
      containers:
        {{- range $index, $namespace := $maintenance.namespaces }}
        - name: maintenance-{{ $index }}
          command:
            - bookkeeper
            - stream
            - maintain
            - --every={{ $maintenance.intervalSeconds | default 60 }}
            - --create
            - {{ printf "--namespace=%s" $namespace | quote }}
          {{- include "bookkeeper.container" $ | nindent 10 }}
          resources: {{ toJson $maintenance.resources }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/bookkeeper-secrets, readOnly: true}
        {{- end }}
{{- end }}
