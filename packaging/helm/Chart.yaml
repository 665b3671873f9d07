apiVersion: v2
name: castd
description: A distributed key-value store with etcd's API
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.23.0-0"
