# Number of pods, at least 3. Before you lower it, remove the nodes from the cluster: see docs/operations/install.md.
nodes: 3

image:
  # Required: where you pushed the image.
  repository: ""
  # Default: the chart's appVersion.
  tag: ""
  pullSecrets: []

# Existing Secret with join-secret and admin.key. All its files appear in /secrets. Default: the name of the release.
secretName: ""

tls:
  # Secret with tls.crt, tls.key and ca.crt. Default: RELEASE-tls.
  secretName: ""
  # If set, cert-manager fills that Secret. For example: {kind: ClusterIssuer, name: internal-ca}
  issuerRef: {}

# More flags of holdfast start. For example: [--shards=16, --encryption-keys=/secrets/keys.json]
extraArgs: []

storage:
  size: 20Gi
  className: ""

# The node sizes its caches by the memory limit.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# Keeps the pods on different machines. Turn it off only for tests.
antiAffinity: true
# Time for a restarted node to catch up before a rolling update stops the next one.
minReadySeconds: 30
clusterDomain: cluster.local
nodeSelector: {}
tolerations: []
podAnnotations: {}
