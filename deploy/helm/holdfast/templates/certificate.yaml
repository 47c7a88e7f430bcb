{{- if .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  secretName: {{ include "holdfast.tlsSecret" . }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  usages: [digital signature, server auth]
  dnsNames:
    - "*.{{ include "holdfast.domain" . }}"
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc
    - {{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}
