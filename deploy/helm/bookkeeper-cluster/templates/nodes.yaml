{{- include "cluster.check" . }}
{{- $name := include "cluster.name" . }}
{{- $labels := include "cluster.labels" . }}
{{- $bookies := int .Values.bookies | toString }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the nodes must reach each other to get ready
  selector: {{ $labels }}
  ports:
    - {name: status, port: 9180}
    {{- if .Values.broker }}
    - {name: kafka, port: 9092}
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
  annotations:
    bookkeeper/storage: {{ include "cluster.storage" . | quote }}
    bookkeeper/bookies: {{ quote $bookies }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int .Values.replicas }}
  podManagementPolicy: Parallel # no pod gets ready without a majority of etcd
  minReadySeconds: 30 # for this long, DNS caches may still have a replaced pod's old address
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "node" "bookkeeper/bookies" $bookies) .Values.podAnnotations | toJson }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.stopped | ternary 1 180 }}
      shareProcessNamespace: true # as process 1, a program that is still starting would ignore SIGTERM
      serviceAccountName: {{ $name }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 10000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.topologyKey }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ . }}
              labelSelector:
                matchLabels: {{ $labels }}
      {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
      initContainers:
        - name: join
          command:
            - bookkeeper
            - prepare-container
            - --host=$(HOST)
            - --secret={{ $name }}-join
            {{- with (.Values.fromBucket).url }}
            - {{ printf "--from-bucket=%s" . | quote }}
            {{- end }}
            {{- if (.Values.fromBucket).drill }}
            - --drill
            {{- end }}
            {{- if (.Values.fromBucket).force }}
            - --force
            {{- end }}
            {{- range until 3 }}
            - {{ $name }}-{{ . }}.{{ include "cluster.domain" $ }}
            {{- end }}
          {{- include "cluster.container" . | nindent 10 }}
            - {name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
          {{- with and (.Values.fromBucket).url (.Values.bucket).secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
      containers:
        - name: node
          {{- include "cluster.container" . | nindent 10 }}
          {{- with (.Values.bucket).secretName }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          {{- if .Values.stopped }}
          command: [sleep, infinity]
          {{- else }}
          command:
            - bookkeeper
            - node
            - --dir=/var/lib/bookkeeper
            - --join=$(BOOKKEEPER_JOIN)
            - --bookies={{ $bookies }}
            - --status-address=0.0.0.0:9180
            - --log-format=json
            {{- if .Values.broker }}
            - --broker
            {{- end }}
            {{- include "cluster.settings" (dict "prefix" "" "settings" .Values.settings) | indent 12 }}
            {{- range .Values.options }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: status, containerPort: 9180}
          # There is no liveness probe, because the node itself replaces processes that fail or hang.
          readinessProbe:
            httpGet: {path: /ready, port: status, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 10
          {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
