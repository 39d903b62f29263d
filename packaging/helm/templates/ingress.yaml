{{- $name := include "hamster.name" . }}
{{- $ingress := .Values.ingress | default dict }}
{{- if and $ingress.consoleHost (not (.Values.console).enabled) }}
{{- fail "ingress.consoleHost needs the console: set console.enabled=true" }}
{{- end }}
{{- if or $ingress.host $ingress.consoleHost }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
  annotations: {{ toJson $ingress.annotations }}
spec:
  {{- with $ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- with $ingress.tlsSecret }}
  tls:
    - secretName: {{ quote . }}
      hosts: {{ list $ingress.host $ingress.consoleHost | compact | toJson }}
  {{- end }}
  rules:
    {{- with $ingress.host }}
    - host: {{ quote . }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $name }}, port: {name: s3}}}}
    {{- end }}
    {{- with $ingress.consoleHost }}
    - host: {{ quote . }}
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {service: {name: {{ $name }}-console, port: {name: console}}}}
          # The console is on the first pod, but the runbooks are also needed when that pod is down.
          - {path: /consoles, pathType: Prefix, backend: {service: {name: {{ $name }}-peers, port: {name: console}}}}
    {{- end }}
{{- end }}
