apiVersion: v1
kind: Service
metadata:
  name: {{ include "hamster.name" . }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "hamster.labels" . | nindent 4 }}
  ports:
    - {name: s3, port: {{ .Values.service.port }}, targetPort: s3, appProtocol: {{ include "hamster.scheme" . }}}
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
    {{- if (.Values.console).enabled }}
    - {name: console, port: 9001, targetPort: console, appProtocol: {{ include "hamster.scheme" . }}}
    {{- end }}
{{- if (.Values.console).enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "hamster.name" . }}-console
  labels: {{- include "hamster.labels" . | nindent 4 }}
spec:
  # The console is most needed while the cluster is not ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "hamster.labels" . | nindent 4 }}
    # A sign-in is valid only at one node, so the Service does not balance.
    statefulset.kubernetes.io/pod-name: {{ include "hamster.name" . }}-0
  ports:
    - {name: console, port: 9001, targetPort: console, appProtocol: {{ include "hamster.scheme" . }}}
{{- end }}
