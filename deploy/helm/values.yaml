# The values of the Quorate chart. deploy/manual/kubernetes.md explains how to install and operate it.

image:
  # No image is published yet. Build deploy/Dockerfile, and push the image to a registry of your own.
  repository: quorate
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of secrets with credentials for the registry.
  pullSecrets: []

# The number of nodes. The pod RELEASE-N runs node N. Before you lower it, remove the nodes with the highest IDs from
# the cluster with `quorate broker remove`.
replicas: 3

# The number of controllers: 1, 3 or 5. A new cluster makes the first nodes its voters. Afterward, this value only
# determines which nodes a starting node contacts: change the voters with `quorate cluster voters`, and then this value.
voters: 3

# The volume of each node. Kubernetes does not allow these values to change after the installation.
disk:
  size: 20Gi
  # Defaults to the default storage class. Choose one with SSDs.
  storageClass: ""

# The memory fits the limits in `settings` below, so change the two together (see deploy/manual/sizing.md). There is no CPU
# limit, because a node that is throttled for half a second is considered failed.
resources:
  requests:
    cpu: 250m
    memory: 2Gi
  limits:
    memory: 2Gi

# Node settings and defaults for topics, as in the configuration file (see deploy/manual/configuration.md).
settings:
  memory: 512MiB
  max-connections: 2000
  max-streams: 1024

# The object store for topics with remote.storage.enable and for backups of the metadata (see deploy/manual/object-store.md).
store:
  # s3://BUCKET/PREFIX. Without it, the cluster has no store.
  location: ""
  # The name of a secret whose keys become environment variables of the nodes, such as AWS_ACCESS_KEY_ID,
  # AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL. The nodes read it only when they start.
  secret: ""

# The service account of the pods, for example one that has an IAM role with access to the store.
serviceAccountName: ""

# Additional environment variables, in the form of a container's `env`. Do not repeat those that the chart sets.
env: []

# How long a stopping node may wait for other replicas to catch up and to take over its partitions. Kubernetes kills the
# node 15 seconds later.
shutdownTimeoutSeconds: 60

# Without a secret or an issuer, security is off: every pod in the Kubernetes cluster can read and delete all data.
tls:
  # The name of a secret with tls.crt, tls.key and ca.crt, which all nodes share.
  secret: ""
  # The cert-manager issuer that creates and renews the secret, whose name then defaults to RELEASE-tls. The issuer must
  # provide ca.crt, as the CA and Vault issuers do.
  issuer:
    name: ""
    kind: Issuer
    group: cert-manager.io

# Additional host names under which browsers open the web console. They are also added to cert-manager's certificate.
consoleHosts: []

# Runs the pods without their nodes and without probes, for commands such as `quorate recover`.
maintenance: false

# Refuses to schedule two nodes on one machine. By default, the scheduler only avoids it. Enable this in production.
requireSeparateMachines: false

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# These values are copied into the pods.
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
