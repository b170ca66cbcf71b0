{{- if or .Values.rackLabel (.Values.serviceAccount).annotations }}
# The identity of the bookies' pods, for reading their node's labels and for a role with access to the bucket.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "bookkeeper.name" . }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
