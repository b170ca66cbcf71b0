{{- /* With --reuse-values, a release from before these values has none of them, and gets the policy too. */}}
{{- if ne (toString (.Values.networkPolicy).enabled) "false" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "bookkeeper.name" . }}
  labels: {{ include "bookkeeper.labels" . }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/instance: {{ .Release.Name | quote }}}
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [bookkeeper, bookkeeper-broker]}
  policyTypes: [Ingress]
  ingress:
    - from: {{ prepend ((.Values.networkPolicy).from | default list) (dict "podSelector" dict) | toJson }}
    - ports: # these need a token, except for the probes
        - {port: metrics}
        {{- range include "bookkeeper.instances" . | fromJsonArray }}
        - {port: http{{ .suffix }}}
        {{- end }}
{{- end }}
