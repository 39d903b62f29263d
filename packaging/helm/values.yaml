image:
  # If this is empty, build packaging/container/Containerfile and push it to your registry.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Before you lower this number, drain and remove the nodes with the highest numbers. Before you raise it again, delete the
# claims of the removed pods. A change restarts no other pod.
replicas: 3

# The names of pods that mount their volumes but run no node, for commands such as `hamster join --readmit` and
# `hamster recover`. A change takes effect when you delete such a pod, and restarts no other.
stoppedPods: []

# The name of a Secret with the keys access-key-id, secret-access-key and cluster-secret.
existingSecret: ""
# Without existingSecret, the chart creates a Secret from these values.
secret:
  accessKeyId: ""
  secretAccessKey: ""
  # At least 32 characters. Whoever knows it can join the cluster and read all data.
  clusterSecret: ""

storage:
  size: 100Gi
  # Prefer a class of local disks. Empty means the default class.
  className: ""

# Further volumes of each pod, for object data. With any, the volume above holds only the metadata. Give each its own disk.
# Kubernetes cannot change the volumes of an existing StatefulSet.
drives:
  count: 0
  size: 1Ti
  className: ""

tls:
  # The name of a Secret with the keys tls.crt and tls.key. With it, the pods serve S3 and the console over HTTPS.
  existingSecret: ""

masterKey:
  # The name of a Secret with the key master-key: 32 bytes, raw, in hexadecimal or in base64. Keep a copy outside the cluster.
  # Objects are encrypted only after you have run `hamster encrypt` in one pod.
  existingSecret: ""

# Worker threads per node. Change `resources` with it.
cores: 2
resources:
  requests:
    cpu: "2"
    memory: 1Gi

# Further variables of `hamster serve`, such as HAMSTER_REGION: eu-west-1.
# A pod whose volume is lost for good waits, and logs the id that HAMSTER_REPLACES needs. Other pods ignore that variable,
# and setting it restarts none of them.
env: {}
# Further entries of the container's `env`, for values that come from a Secret or a ConfigMap.
extraEnv: []

# Further volumes of each pod and their mounts, such as a bundle of CA certificates. For object data, use `drives`.
extraVolumes: []
extraVolumeMounts: []

podAnnotations: {}
podLabels: {}
priorityClassName: ""

# Any user id works, but choose it before the first start: the files on the volumes belong to it.
# Where the platform assigns the ids, as OpenShift does, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001

# The path of packaging/container/seccomp.json below the kubelet's seccomp directory, on every machine. If empty, the
# runtime's default profile applies. That usually denies io_uring, and Hamster then uses epoll.
seccompProfile: ""

# `required` puts each node on its own machine. `preferred` lets nodes share one, which then is a single point of failure.
antiAffinity: required
nodeAffinity: {}
nodeSelector: {}
tolerations: []
# A constraint without a labelSelector selects the pods of this release.
topologySpreadConstraints: []

zones:
  # Spreads the pods evenly over the zones, and tells each node its zone, so that it spreads shards and voters too.
  # An init container reads the label of its machine, for which the chart creates a ClusterRole that may get Nodes.
  # A node keeps the zone with which it has joined. If the label differs later, `hamster status` says how to change it.
  enabled: false
  label: topology.kubernetes.io/zone

# RollingUpdate restarts one pod at a time. With OnDelete, a change takes effect when you delete a pod.
updateStrategy: RollingUpdate

shutdown:
  # How long a pod that is deleted waits until `hamster can-stop` says yes. After that time it stops anyway.
  # The disruption budget holds back evictions without any limit, but it does not apply to updates or to `kubectl delete`.
  waitSeconds: 3600
  # How long the pod then goes on serving, until the Services and the Ingress no longer send it new connections. At most 45.
  delaySeconds: 5

service:
  type: ClusterIP
  port: 9000
  annotations: {}

console:
  # Opens the console and the admin API to other pods, and adds the Service NAME-console. Without `tls`, passwords reach it
  # over plain HTTP. Its /metrics needs no credential.
  enabled: false

# A Job runs `hamster apply` after each install and upgrade. It needs console.enabled, because it calls the admin API.
apply:
  # The text of the file. Credentials that you revoke or rotate stay revoked, and the Job fails until you remove them from
  # the file or give a new secret.
  file: ""
  # The name of a Secret whose entries become variables, for `secret = { env = "NAME" }`.
  existingSecret: ""
  # Revokes the keys that the file does not declare, except those of the IAM API and of `mc admin`.
  prune: false
  # The URL of the admin API. By default it is that of the Service NAME-console, which the certificate of `tls` must then name.
  endpoint: ""

ingress:
  # The host name of S3. If it is empty, and consoleHost is too, the chart has no Ingress.
  host: ""
  # The host name of the console, which needs console.enabled.
  consoleHost: ""
  className: ""
  # The name of a Secret with the certificate for these host names.
  tlsSecret: ""
  # Most controllers need annotations to lift their limit on the size of a request, and to reach pods that serve HTTPS.
  annotations: {}

serviceMonitor:
  # Lets the Prometheus Operator scrape every pod. The operator must be installed.
  enabled: false
  interval: 15s
  # The labels by which your Prometheus selects its monitors, such as release: prometheus.
  labels: {}
  # The URL of any node's console or metrics port, to which the alerts link for their runbooks. The default is
  # ingress.consoleHost, or else an address that works only inside the Kubernetes cluster.
  runbookSite: ""

clusterDomain: cluster.local
