{{- $name := include "hamster.name" . }}
{{- $repository := required "set image.repository: there is no published image" .Values.image.repository }}
{{- $image := printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion | toString) }}
{{- /* The parentheses allow for missing values, as after `helm upgrade --reuse-values` from an earlier chart. */}}
{{- $hasZones := (.Values.zones).enabled }}
{{- range $setting, $seconds := .Values.shutdown }}
{{- if not (regexMatch "^[0-9]+$" (toJson $seconds | trimAll "\"")) }}
{{- fail (printf "shutdown.%s is %v: give a whole number of seconds" $setting $seconds) }}
{{- end }}
{{- end }}
{{- $waitSeconds := dig "waitSeconds" 3600 (.Values.shutdown | default dict) | int }}
{{- $delaySeconds := dig "delaySeconds" 5 (.Values.shutdown | default dict) | int }}
{{- if gt $delaySeconds 45 }}
{{- fail "shutdown.delaySeconds may be at most 45, because a pod's turn to stop is reserved for only a minute" }}
{{- end }}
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
    {{- $strategy := ternary "OnDelete" .Values.updateStrategy (ne (include "hamster.hasOldPods" .) "") }}
    type: {{ $strategy }}
    {{- if eq $strategy "RollingUpdate" }}
    # Without a partition, a pod that is deleted during an update may return with the old template.
    rollingUpdate: {partition: 0}
    {{- end }}
  selector:
    matchLabels: {{- include "hamster.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "hamster.labels" . | fromYaml) (.Values.podLabels | default dict) | toJson }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The variables of a Service named hamster would begin with HAMSTER_.
      enableServiceLinks: false
      # After the preStop hook, requests have 20 s to finish, and the node has up to 60 s to close its files.
      terminationGracePeriodSeconds: {{ add $waitSeconds $delaySeconds 120 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints: {{ include "hamster.topologySpread" . }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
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
      securityContext: {{ include "hamster.podSecurityContext" (list . .Values.seccompProfile) }}
      {{- if $hasZones }}
      serviceAccountName: {{ $name }}
      initContainers:
        - name: zone
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [bash, -c, {{ .Files.Get "files/read-zone" | quote }}]
          env:
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: LABEL, value: {{ include "hamster.zoneLabel" . | quote }}}
          resources: {{ toJson .Values.resources }}
          securityContext: {{- include "hamster.containerSecurityContext" . | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: zone, mountPath: /run/hamster-zone}
            # Only this container gets a token for the Kubernetes API.
            - {name: api-access, mountPath: /run/api-access, readOnly: true}
      {{- end }}
      containers:
        - name: hamster
          image: {{ $image | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [bash, -c, {{ .Files.Get "files/start" | quote }}, start]
          args: [serve]
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STOPPED_PODS, valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: stopped}}}
            - {name: HAMSTER_LISTEN, value: "0.0.0.0:7946"}
            # A new pod cannot find itself among the peers while DNS still gives the address of its predecessor.
            - {name: HAMSTER_ADVERTISE, value: "$(POD_NAME){{ include "hamster.peerSuffix" . }}"}
            - {name: HAMSTER_PEER, valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: peers}}}
            - {name: HAMSTER_REPLACES, valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: replaces}}}
            - {name: HAMSTER_VOLUME_CLAIM, value: "data-$(POD_NAME){{ range $drives }},{{ . }}-$(POD_NAME){{ end }}"}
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
            {{- range $variable, $value := omit (.Values.env | default dict) "HAMSTER_REPLACES" }}
            - {name: {{ $variable | quote }}, value: {{ $value | quote }}}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: console, containerPort: 9001}
            - {name: metrics, containerPort: 9002}
            - {name: cluster, containerPort: 7946}
          # The metrics port is closed while a node waits for its peers. That, or a command in a stopped pod, may take a day.
          startupProbe:
            httpGet: {path: /health/live, port: metrics}
            periodSeconds: 5
            failureThreshold: 17280
            terminationGracePeriodSeconds: 120
          livenessProbe:
            httpGet: {path: /health/live, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
            # A node with a blocked core must not wait in the preStop hook.
            terminationGracePeriodSeconds: 120
          # The disruption budget and a rolling update stop the next pod once this probe passes.
          readinessProbe:
            httpGet: {path: /health/settled, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 3
          # A rolling update begins even while another pod is not ready, so each pod also asks before it stops.
          lifecycle:
            preStop:
              exec:
                command: [sh, -c, "hamster can-stop --reserve --wait {{ $waitSeconds }}s; sleep {{ $delaySeconds }}"]
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ toJson .Values.resources }}
          securityContext: {{- include "hamster.containerSecurityContext" . | nindent 12 }}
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
            {{- if $hasZones }}
            - {name: zone, mountPath: /run/hamster-zone, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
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
        {{- if $hasZones }}
        - {name: zone, emptyDir: {}}
        - name: api-access
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "hamster.claim" (list "data" .Values.storage) | nindent 4 }}
    {{- range $drives }}
    {{- include "hamster.claim" (list . $.Values.drives) | nindent 4 }}
    {{- end }}
