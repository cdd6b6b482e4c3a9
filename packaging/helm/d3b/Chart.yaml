apiVersion: v2
name: d3b
description: Distributed SQLite server with an HTTP API
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.28.0-0"
keywords: [database, sqlite, paxos]
