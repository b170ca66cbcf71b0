apiVersion: v2
name: bookkeeper
description: Bookies with autorecovery, for an existing ZooKeeper or etcd
version: 0.8.0
