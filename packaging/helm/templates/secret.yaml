{{- if not .Values.existingSecret }}
{{- $secret := .Values.secret }}
{{- if lt (len (toString $secret.clusterSecret)) 32 }}
{{- fail "set existingSecret, or secret.clusterSecret to at least 32 characters" }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "hamster.name" . }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
stringData:
  access-key-id: {{ required "set existingSecret or secret.accessKeyId" $secret.accessKeyId | quote }}
  secret-access-key: {{ required "set existingSecret or secret.secretAccessKey" $secret.secretAccessKey | quote }}
  cluster-secret: {{ $secret.clusterSecret | quote }}
{{- end }}
