apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  # Also with more than three nodes: any two may be the majority of a shard.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "holdfast.labels" . }}
