{{- define "holdfast.labels" -}}
{app.kubernetes.io/name: holdfast, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{/* The DNS domain of the pods' host names. */}}
{{- define "holdfast.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "holdfast.tlsSecret" -}}
{{ .Values.tls.secretName | default (print .Release.Name "-tls") }}
{{- end }}

{{- define "holdfast.image" -}}
{{ required "set image.repository to where you pushed the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The worker's labels differ from the nodes' labels, so that no Service selects a worker. */}}
{{- define "holdfast.workerLabels" -}}
{app.kubernetes.io/name: holdfast-file-worker, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}
