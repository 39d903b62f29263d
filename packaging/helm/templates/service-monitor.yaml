{{- if (.Values.serviceMonitor).enabled }}
{{- /* Every node serves the runbooks, on its metrics port and with its console. */}}
{{- $site := printf "http://%s-peers.%s.svc.%s:9002" (include "hamster.name" .) .Release.Namespace .Values.clusterDomain }}
{{- with (.Values.ingress).consoleHost }}
{{- $site = printf "%s://%s" (ternary "https" "http" (not (empty $.Values.ingress.tlsSecret))) . }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "hamster.name" . }}
  labels:
    {{- include "hamster.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules expect job="hamster".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "hamster.labels" . | nindent 6 }}
  endpoints:
    # Only the headless Service has this port. It also lists the pods that are not ready.
    - port: metrics
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval | default "15s" }}
      relabelings:
        # A pod gets a new address at each restart, but keeps its name.
        - sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        - targetLabel: runbook_site
          replacement: {{ .Values.serviceMonitor.runbookSite | default $site | quote }}
{{- end }}
