{{- if gt (int .Values.fileWorker.replicas) 0 }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-file-worker
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.workerLabels" . }}
spec:
  replicas: {{ .Values.fileWorker.replicas }}
  selector:
    matchLabels: {{ include "holdfast.workerLabels" . }}
  template:
    metadata:
      labels: {{ include "holdfast.workerLabels" . }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: {{ .Values.fileWorker.image | default (include "holdfast.image" .) | quote }}
          args:
            - file
            - worker
            - --addr={{ .Release.Name }}.{{ .Release.Namespace }}.svc:7400
            - --tls-ca=/tls/ca.crt
            - --api-key-file=/secrets/api.key
            {{- range .Values.fileWorker.extraArgs }}
            - {{ quote . }}
            {{- end }}
          resources: {{ toJson .Values.fileWorker.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes: # mode 288 is 0440
        - name: secrets
          secret: {secretName: {{ .Values.fileWorker.secretName | default (print .Release.Name "-file-worker") }}, defaultMode: 288}
        # The worker handles untrusted files, so it gets the CA but not the nodes' private key.
        - name: tls
          secret: {secretName: {{ include "holdfast.tlsSecret" . }}, items: [{key: ca.crt, path: ca.crt}]}
        - name: tmp
          emptyDir: {}
{{- end }}
