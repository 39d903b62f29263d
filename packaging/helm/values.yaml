# There is no published image: build packaging/container/Containerfile and push it to your registry.
image:
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Before you lower this number, drain and remove the nodes with the highest numbers.
replicas: 3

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

# Worker threads per node. Change `resources` with it.
cores: 2
resources:
  requests:
    cpu: "2"
    memory: 1Gi

# Further variables of `hamster serve`, such as HAMSTER_REGION: eu-west-1.
# A pod whose volume is lost for good waits, and logs the id that HAMSTER_REPLACES needs. Other pods ignore that variable.
env: {}

# The path of packaging/container/seccomp.json below the kubelet's seccomp directory, on every machine. If empty, the
# runtime's default profile applies. That usually denies io_uring, and Hamster then uses epoll.
seccompProfile: ""

# `required` puts each node on its own machine. `preferred` lets nodes share one, which then is a single point of failure.
antiAffinity: required
nodeSelector: {}
tolerations: []

# With OnDelete, a change takes effect when you delete a pod, which you do after `hamster can-stop`.
# RollingUpdate waits only until the previous pod is ready.
updateStrategy: OnDelete

service:
  type: ClusterIP
  port: 9000

clusterDomain: cluster.local
