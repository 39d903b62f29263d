{{- $name := include "hamster.name" . }}
{{- $repository := required "set image.repository: there is no published image" .Values.image.repository }}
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
            {{- range $variable, $value := .Values.env }}
            - {name: {{ $variable | quote }}, value: {{ $value | quote }}}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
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
            httpGet: {path: /health/ready, port: metrics}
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
      volumes:
        - name: secret
          secret:
            secretName: {{ .Values.existingSecret | default $name | quote }}
            # 0440
            defaultMode: 288
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
