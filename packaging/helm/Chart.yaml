apiVersion: v2
name: castd
description: A distributed key-value store with etcd's API
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.23.0-0"
