apiVersion: v2
name: holdfast
description: A Holdfast cluster for rate limits, sessions, short links, feature flags and task queues
home: https://github.com/holdfastdb/holdfast
# make release replaces both versions.
version: 0.0.0
appVersion: dev
# For the sleep action of preStop.
kubeVersion: ">=1.30.0-0"
