apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "hamster.name" . }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "hamster.labels" . | nindent 6 }}
