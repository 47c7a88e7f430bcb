apiVersion: v2
name: holdfast
description: A Holdfast cluster for rate limits, sessions, counters, key-value entries, flags, queues, links, notifications, files, events, metrics and autocomplete
home: https://github.com/holdfastdb/holdfast
# make release replaces both versions.
version: 0.0.0
appVersion: dev
# For the sleep action of preStop.
kubeVersion: ">=1.30.0-0"
