apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  selector: {{ include "holdfast.labels" . }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
    - {name: https, port: 7480, targetPort: https}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 6379, targetPort: redis}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{ include "holdfast.labels" . }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
{{- if .Values.public.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-public
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  type: {{ .Values.public.serviceType }}
  {{- if ne .Values.public.serviceType "ClusterIP" }}
  # Preserve the client's source address, because nodes apply their limits per address.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{ include "holdfast.labels" . }}
  ports:
    - {name: public, port: 443, targetPort: public}
{{- end }}
