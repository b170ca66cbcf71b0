# Runs at installation only, so that a pod never re-initialises a metadata store that has lost its data.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "bookkeeper.name" . }}-init
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  template:
    spec:
      restartPolicy: Never
      {{- include "bookkeeper.pod" . | nindent 6 }}
      containers:
        - name: init
          command: [sh, -c, bookkeeper shell whatisinstanceid || bookkeeper shell initnewcluster]
          {{- include "bookkeeper.container" . | nindent 10 }}
          volumeMounts:
            - {name: secrets, mountPath: /etc/bookkeeper-secrets, readOnly: true}
