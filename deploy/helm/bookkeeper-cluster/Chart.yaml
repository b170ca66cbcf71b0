apiVersion: v2
name: bookkeeper-cluster
description: A cluster of nodes with TLS, credentials, their own etcd and metadata backups
version: 0.8.0
