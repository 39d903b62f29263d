apiVersion: v1
kind: Service
metadata:
  name: {{ include "hamster.name" . }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "hamster.labels" . | nindent 4 }}
  ports:
    - {name: s3, port: {{ .Values.service.port }}, targetPort: s3}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "hamster.name" . }}-peers
  labels: {{- include "hamster.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # No node is ready until it has reached the others.
  publishNotReadyAddresses: true
  selector: {{- include "hamster.labels" . | nindent 4 }}
  ports:
    - {name: cluster, port: 7946, targetPort: cluster}
    - {name: metrics, port: 9002, targetPort: metrics}
