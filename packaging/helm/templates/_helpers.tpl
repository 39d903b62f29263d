{{/* Short enough for the suffixes of the peer Service, the pods and their revision labels. */}}
{{- define "hamster.name" -}}
{{- $name := ternary .Release.Name (printf "%s-hamster" .Release.Name) (contains "hamster" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "hamster.labels" -}}
app.kubernetes.io/name: hamster
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* What follows the name of a pod in the address of its cluster port. */}}
{{- define "hamster.peerSuffix" -}}
.{{ include "hamster.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7946
{{- end -}}

{{/* The cluster ports of all pods, in the same order for each. */}}
{{- define "hamster.peers" -}}
{{- range $index := until (int .Values.replicas) -}}
{{- if $index }},{{ end -}}
{{ include "hamster.name" $ }}-{{ $index }}{{ include "hamster.peerSuffix" $ }}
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

{{/* A pod's securityContext, as JSON. Takes a list of the chart's context and the path of a seccomp profile, if any. */}}
{{- define "hamster.podSecurityContext" -}}
{{- $values := (first .).Values -}}
{{- $context := dict "runAsNonRoot" true "runAsUser" 10001 "runAsGroup" 10001 "fsGroup" 10001 -}}
{{- if hasKey $values "podSecurityContext" -}}
{{- $context = deepCopy $values.podSecurityContext -}}
{{- end -}}
{{- /* Otherwise each mount opens the key files to the group, and the node refuses to start. */ -}}
{{- $_ := set $context "fsGroupChangePolicy" "OnRootMismatch" -}}
{{- if last . -}}
{{- $_ := set $context "seccompProfile" (dict "type" "Localhost" "localhostProfile" (last .)) -}}
{{- else if not $context.seccompProfile -}}
{{- $_ := set $context "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- end -}}
{{- toJson $context -}}
{{- end -}}

{{- define "hamster.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end -}}

{{/* The pods' topologySpreadConstraints, as JSON. A constraint of the user replaces the chart's own for the zones. */}}
{{- define "hamster.topologySpread" -}}
{{- $selector := dict "matchLabels" (include "hamster.labels" . | fromYaml) -}}
{{- $constraints := list -}}
{{- $keys := list -}}
{{- range .Values.topologySpreadConstraints -}}
{{- $constraints = append $constraints (set (deepCopy .) "labelSelector" (.labelSelector | default $selector)) -}}
{{- $keys = append $keys .topologyKey -}}
{{- end -}}
{{- if and (.Values.zones).enabled (not (has (include "hamster.zoneLabel" .) $keys)) -}}
{{- $zones := dict "topologyKey" (include "hamster.zoneLabel" .) "maxSkew" 1 "whenUnsatisfiable" "DoNotSchedule" -}}
{{- $constraints = append $constraints (set $zones "labelSelector" $selector) -}}
{{- end -}}
{{- toJson $constraints -}}
{{- end -}}

{{/* Not empty while a pod of the chart 0.4 exists. It has no preStop hook, so an update must not stop it by itself. */}}
{{- define "hamster.hasOldPods" -}}
{{- range $index := until (int .Values.replicas) -}}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" (include "hamster.name" $) $index) -}}
{{- range ($pod.spec).containers -}}
{{- if and (eq .name "hamster") (not .lifecycle) -}}
yes
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "hamster.zoneLabel" -}}
{{- (.Values.zones).label | default "topology.kubernetes.io/zone" -}}
{{- end -}}

{{- define "hamster.scheme" -}}
{{- if (.Values.tls).existingSecret }}https{{ else }}http{{ end -}}
{{- end -}}
