{{- if (.Values.apply).file }}
{{- if not (.Values.console).enabled }}
{{- fail "apply.file needs console.enabled, which opens the admin API to the Job" }}
{{- end }}
{{- $name := include "hamster.name" . }}
{{- $tls := (.Values.tls).existingSecret }}
{{- $endpoint := printf "%s://%s-console.%s.svc.%s:9001" (include "hamster.scheme" .) $name .Release.Namespace .Values.clusterDomain }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-apply
  labels: {{- include "hamster.labels" . | nindent 4 }}
data:
  hamster.toml: {{ quote .Values.apply.file }}
---
# A hook, so that the file is applied once for the cluster, and a failure fails the upgrade.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-apply
  labels: {{- include "hamster.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # The exit code is 3 while the cluster is forming. A mistake in the file or a conflict gives 1, and trying again
  # would not help.
  backoffLimit: 10
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [1, 2]}
  template:
    metadata:
      # The Services and the disruption budget must not select this pod.
      labels:
        app.kubernetes.io/name: hamster-apply
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext: {{ include "hamster.podSecurityContext" (list . "") }}
      containers:
        - name: apply
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - apply
            - /etc/hamster-apply/hamster.toml
            - {{ printf "--endpoint=%s" (.Values.apply.endpoint | default $endpoint) | quote }}
            {{- if $tls }}
            - --ca=/etc/hamster-tls/tls.crt
            {{- end }}
            {{- if .Values.apply.prune }}
            - --prune
            {{- end }}
          env:
            - {name: HAMSTER_ACCESS_KEY_ID_FILE, value: /etc/hamster/access-key-id}
            - {name: HAMSTER_SECRET_ACCESS_KEY_FILE, value: /etc/hamster/secret-access-key}
          {{- with .Values.apply.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
          securityContext: {{- include "hamster.containerSecurityContext" . | nindent 12 }}
          volumeMounts:
            - {name: file, mountPath: /etc/hamster-apply, readOnly: true}
            - {name: root, mountPath: /etc/hamster, readOnly: true}
            {{- if $tls }}
            - {name: certificate, mountPath: /etc/hamster-tls, readOnly: true}
            {{- end }}
      volumes:
        - name: file
          configMap: {name: {{ $name }}-apply}
        - name: root
          secret:
            secretName: {{ .Values.existingSecret | default $name | quote }}
            # 0440
            defaultMode: 288
            items:
              - {key: access-key-id, path: access-key-id}
              - {key: secret-access-key, path: secret-access-key}
        {{- if $tls }}
        - name: certificate
          secret:
            secretName: {{ quote $tls }}
            items:
              - {key: tls.crt, path: tls.crt}
        {{- end }}
{{- end }}
