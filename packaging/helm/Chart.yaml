apiVersion: v2
name: hamster
description: An S3-compatible object store
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.25.0-0"
