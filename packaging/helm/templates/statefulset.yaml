{{- $name := include "hamster.name" . }}
{{- $repository := required "set image.repository: there is no published image" .Values.image.repository }}
{{- /* The parentheses allow for missing values, as after `helm upgrade --reuse-values` from an earlier chart. */}}
{{- $drives := list }}
{{- range $index := until (int (.Values.drives).count) }}
{{- $drives = append $drives (printf "drive-%d" (add1 $index)) }}
{{- end }}
{{- /* The optional Secrets, by the name of their volume. */}}
{{- $secrets := dict "tls" (.Values.tls).existingSecret "master-key" (.Values.masterKey).existingSecret }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "hamster.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # The first node founds the cluster only when all nodes have answered.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  selector:
    matchLabels: {{- include "hamster.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "hamster.labels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # The variables of a Service named hamster would begin with HAMSTER_.
      enableServiceLinks: false
      # Requests have 20 s to finish, and the node has up to 60 s to close its files.
      terminationGracePeriodSeconds: 120
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "hamster.labels" . | nindent 18 }}
          {{- else if eq .Values.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "hamster.labels" . | nindent 20 }}
          {{- else }}
          {{- fail "antiAffinity is required or preferred" }}
          {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Otherwise each mount opens the key files to the group, and the node refuses to start.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          {{- if .Values.seccompProfile }}
          type: Localhost
          localhostProfile: {{ .Values.seccompProfile | quote }}
          {{- else }}
          type: RuntimeDefault
          {{- end }}
      containers:
        - name: hamster
          image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            - {name: HAMSTER_LISTEN, value: "0.0.0.0:7946"}
            - {name: HAMSTER_PEER, value: {{ include "hamster.peers" . | quote }}}
            - {name: HAMSTER_CORES, value: {{ .Values.cores | quote }}}
            - {name: HAMSTER_ACCESS_KEY_ID_FILE, value: /etc/hamster/access-key-id}
            - {name: HAMSTER_SECRET_ACCESS_KEY_FILE, value: /etc/hamster/secret-access-key}
            - {name: HAMSTER_CLUSTER_SECRET_FILE, value: /etc/hamster/cluster-secret}
            # Shards are spread across machines, not just across pods.
            - {name: HAMSTER_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- if (.Values.console).enabled }}
            - {name: HAMSTER_ADMIN, value: "0.0.0.0:9001"}
            {{- end }}
            {{- if (.Values.tls).existingSecret }}
            - {name: HAMSTER_TLS_CERT, value: /etc/hamster-tls/tls.crt}
            - {name: HAMSTER_TLS_KEY, value: /etc/hamster-tls/tls.key}
            - {name: HAMSTER_ADMIN_TLS_CERT, value: /etc/hamster-tls/tls.crt}
            - {name: HAMSTER_ADMIN_TLS_KEY, value: /etc/hamster-tls/tls.key}
            {{- end }}
            {{- if (.Values.masterKey).existingSecret }}
            - {name: HAMSTER_MASTER_KEY_FILE, value: /etc/hamster-master-key/master-key}
            {{- end }}
            {{- if $drives }}
            - {name: HAMSTER_DRIVE, value: "{{ range $index, $drive := $drives }}{{ if $index }},{{ end }}/mnt/{{ $drive }}{{ end }}"}
            {{- end }}
            {{- range $variable, $value := .Values.env }}
            - {name: {{ $variable | quote }}, value: {{ $value | quote }}}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: console, containerPort: 9001}
            - {name: metrics, containerPort: 9002}
            - {name: cluster, containerPort: 7946}
          # The metrics port is closed while a node waits for its peers. This allows an hour.
          startupProbe:
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {path: /health/live, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            {{- if eq .Values.updateStrategy "RollingUpdate" }}
            # The next pod must not stop while this one's drives are still opening.
            httpGet: {path: /health/opened, port: metrics}
            {{- else }}
            httpGet: {path: /health/ready, port: metrics}
            {{- end }}
            periodSeconds: 5
            timeoutSeconds: 3
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/hamster}
            - {name: secret, mountPath: /etc/hamster, readOnly: true}
            {{- range $volume, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $volume }}, mountPath: /etc/hamster-{{ $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- range $drives }}
            - {name: {{ . }}, mountPath: /mnt/{{ . }}}
            {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | default $name | quote }}
            # 0440
            defaultMode: 288
        {{- range $volume, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $volume }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 288}
        {{- end }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "hamster.claim" (list "data" .Values.storage) | nindent 4 }}
    {{- range $drives }}
    {{- include "hamster.claim" (list . $.Values.drives) | nindent 4 }}
    {{- end }}
