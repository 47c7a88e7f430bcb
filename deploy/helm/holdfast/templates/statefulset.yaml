{{- $domain := include "holdfast.domain" . }}
{{- $join := list }}
{{- range until (int .Values.nodes) }}
{{- $join = append $join (printf "%s-%d.%s:7402" $.Release.Name . $domain) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ .Values.nodes }}
  # No pod is ready without a majority, so pods must not wait for each other.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels: {{ include "holdfast.labels" . }}
  template:
    metadata:
      labels: {{ include "holdfast.labels" . }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      # Service link variables could begin with HOLDFAST_ and be mistaken for the node's settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.antiAffinity }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ include "holdfast.labels" . }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: holdfast
          image: {{ include "holdfast.image" . | quote }}
          args:
            - start
            - --name=$(POD_NAME)
            - --grpc=:7400
            - --http=:7480
            - --peer=:7401
            - --gossip=:7402
            # Clients need a name that is in the certificate. Nodes use the address, because DNS lags behind a restart.
            - --advertise=$(POD_NAME).{{ $domain }}
            - --peer-advertise=$(POD_IP)
            - --join={{ join "," $join }}
            - --founder={{ .Release.Name }}-0
            - --join-secret-file=/secrets/join-secret
            - --admin-key-file=/secrets/admin.key
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            - --log-format=json
            {{- if .Values.holdUpgrade }}
            - --hold-upgrade
            {{- end }}
            {{- if .Values.public.enabled }}
            - --public=:7481
            - {{ required "set public.url to where the internet reaches the listener" .Values.public.url | print "--public-url=" | quote }}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - --redis=:6379
            {{- if not .Values.redis.tls }}
            - --plaintext=redis
            {{- end }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            # For kubectl exec.
            - {name: HOLDFAST_ADDR, value: "$(POD_NAME).{{ $domain }}:7400"}
            - {name: HOLDFAST_TLS_CA, value: /tls/ca.crt}
            - {name: HOLDFAST_API_KEY_FILE, value: /secrets/admin.key}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          envFrom: {{ toJson .Values.envFrom }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: https, containerPort: 7480}
            - {name: peer, containerPort: 7401}
            - {name: gossip, containerPort: 7402}
            {{- if .Values.public.enabled }}
            - {name: public, containerPort: 7481}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
          livenessProbe:
            httpGet: {scheme: HTTPS, port: 7480, path: /healthz}
            timeoutSeconds: 5
            failureThreshold: 6
          # An election must not take all pods out of the Service.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: 7480, path: /readyz}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 4
          # Keep serving while the Service removes the endpoint. On SIGTERM, the node drains requests and transfers leadership.
          lifecycle:
            preStop:
              sleep: {seconds: 5}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secrets, mountPath: /secrets, readOnly: true}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes: # mode 288 is 0440
        - name: secrets
          secret: {secretName: {{ .Values.secretName | default .Release.Name }}, defaultMode: 288}
        - name: tls
          secret: {secretName: {{ include "holdfast.tlsSecret" . }}, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
