# A pod reads these values when it starts. They are not in the pod template, because every change of the template
# restarts all pods, and scaling or a lost volume is the worst moment for that.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "hamster.name" . }}-members
  labels: {{- include "hamster.labels" . | nindent 4 }}
data:
  peers: {{ include "hamster.peers" . | quote }}
  replaces: {{ (.Values.env).HAMSTER_REPLACES | default "" | quote }}
  stopped: {{ .Values.stoppedPods | default list | join " " | quote }}
