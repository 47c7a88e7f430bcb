{{- define "holdfast.labels" -}}
{app.kubernetes.io/name: holdfast, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{/* The domain in which each pod has its name. */}}
{{- define "holdfast.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "holdfast.tlsSecret" -}}
{{ .Values.tls.secretName | default (print .Release.Name "-tls") }}
{{- end }}
