# A cluster for test_kubernetes.py, which drains the machines with the first label:
#
#   kind create cluster --config tests/packaging/kind.yaml

kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
name: hamster-test
nodes:
  - role: control-plane
  - {role: worker, labels: {hamster.test/disposable: "true", topology.kubernetes.io/zone: zone-1}}
  - {role: worker, labels: {hamster.test/disposable: "true", topology.kubernetes.io/zone: zone-2}}
  - {role: worker, labels: {hamster.test/disposable: "true", topology.kubernetes.io/zone: zone-3}}
  - {role: worker, labels: {hamster.test/disposable: "true", topology.kubernetes.io/zone: zone-4}}
