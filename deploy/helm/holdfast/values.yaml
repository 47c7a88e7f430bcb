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

# Extra flags for holdfast start. For example: [--shards=16, --encryption-keys=/secrets/keys.json]
extraArgs: []

# Extra environment variables for the nodes, in the form of a container's env and envFrom. For example, a Secret with
# AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY for --bucket: envFrom: [{secretRef: {name: bucket}}]
env: []
envFrom: []
# An existing ServiceAccount for the nodes, for example one with a role for the bucket.
serviceAccountName: ""

# Keeps the previous feature level after a rolling update, until holdfast cluster finalize: see docs/operations/upgrade.md.
holdUpgrade: false

# The listener for browsers: uploads, share links, inboxes, activity events and autocomplete. It gets the Service RELEASE-public.
public:
  enabled: false
  # The listener's external URL. Share links and links in emails begin with it.
  url: ""
  serviceType: ClusterIP

# The listener for Redis clients, as port 6379 of the Service RELEASE. Their password is an API key.
redis:
  enabled: false
  # With false, clients connect with redis:// instead of rediss://, and send their keys unencrypted.
  tls: true

# Pods that run holdfast file worker, for scans, thumbnails and other file processing steps.
fileWorker:
  replicas: 0
  # Existing Secret whose file api.key has a key with the grants admin:files and write:queues:files. Default: RELEASE-file-worker.
  secretName: ""
  # An image that also has vips, ffmpeg and pdftotext, for the image, video and text steps. Default: the image of the nodes.
  image: ""
  # For example: [--clamd=clamav:3310]
  extraArgs: []
  # The worker decodes files from the internet, so keep a limit on its memory.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 5Gi}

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
