{{/* Short enough for the suffixes of the peer Service, the pods and their revision labels. */}}
{{- define "hamster.name" -}}
{{- $name := ternary .Release.Name (printf "%s-hamster" .Release.Name) (contains "hamster" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "hamster.labels" -}}
app.kubernetes.io/name: hamster
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* The cluster ports of all pods, in the same order for each. */}}
{{- define "hamster.peers" -}}
{{- $name := include "hamster.name" . -}}
{{- range $index := until (int .Values.replicas) -}}
{{- if $index }},{{ end -}}
{{ $name }}-{{ $index }}.{{ $name }}-peers.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}:7946
{{- end -}}
{{- end -}}

{{/* An entry of volumeClaimTemplates. Takes a list of its name and of the values with its size and className. */}}
{{- define "hamster.claim" -}}
- metadata:
    name: {{ first . }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with (last .).className }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources:
      requests:
        storage: {{ (last .).size }}
{{- end -}}

{{- define "hamster.scheme" -}}
{{- if (.Values.tls).existingSecret }}https{{ else }}http{{ end -}}
{{- end -}}
