apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "holdfast.labels" . }}
spec:
  # Evict one pod at a time even with more than three nodes, because any two may form a shard's quorum.
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "holdfast.labels" . }}
