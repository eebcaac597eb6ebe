# No image is published. Build deploy/Dockerfile and push it to your registry.
image: rdzv:0.1.0
imagePullSecrets: []

# A Secret whose key `token` holds the output of `rdzv token new`.
tokenSecret: rdzv-token
# A Secret of type kubernetes.io/tls. It turns TLS on.
tlsSecret: ""

# One server keeps its state on this volume. It must be a block device, not a network file system.
# An upgrade cannot change these two values.
storage:
  size: 5Gi
  className: ""

# With a URL such as etcd://e1:2379,e2:2379,e3:2379/rdzv/prod, several servers share their state
# there instead.
etcd:
  url: ""
  servers: 2
  # This many servers lead a share of the runs each. It is fixed for a URL. Keep `servers` above it.
  shards: 1
  # A Secret with ca.crt, tls.crt and tls.key for the connection to etcd.
  tlsSecret: ""

# The number of runs that can use worker_store=server at once. Each needs a port of the Service.
storePorts: 0

# More settings, such as {name: RDZV_LOG_FORMAT, value: json}.
env: []

# Do not limit the CPU. A throttled server delays every job that re-forms.
resources:
  requests: {cpu: 500m, memory: 512Mi}
priorityClassName: ""
nodeSelector: {}
tolerations: []

# These need the Prometheus operator.
monitoring:
  serviceMonitor: false
  # The text of a rule file: --set-file monitoring.rules=deploy/alerts.yaml
  rules: ""
  # The labels by which your Prometheus selects monitors and rules.
  labels: {}
