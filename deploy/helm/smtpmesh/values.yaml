# docs/kubernetes.md has a worked example. A Secret that is named here must exist in the release's namespace.

image:
  repository: smtpmesh
  tag: ""                   # "" = the chart's appVersion
  pullPolicy: IfNotPresent
imagePullSecrets: []        # as [{name: registry}]

replicas: 3
hostname: ""                # the name in the greeting and in EHLO; "" = each pod's name in the cluster's DNS

# The smart hosts by name, which share all mail. Each takes the keys of [[smart_host]], and its password either as
# `password` or from the key `password` of `existingSecret`. With a user, TLS is verified, and the default port is 587.
providers: {}
#  main: {host: smtp.example.net, user: relay, existingSecret: provider}

# Nobody may relay until `allowNetworks` or `logins` says who.
allowNetworks: []           # the clients that need no password, as [10.244.0.0/16]
logins:
  existingSecret: ""        # its key `users` has lines of user:hash; opens the submission port, and needs `tls`
tls:
  existingSecret: ""        # a Secret of the type kubernetes.io/tls, with which clients get STARTTLS

dkim: []                    # the key `dkim.pem` of each Secret signs the mail of its domains
#  - {domains: [example.org], selector: mesh, existingSecret: dkim}

queue:
  copies: 2                 # 2: another pod stores each message too; 1 is faster, but loses the mail of a lost volume
  size: 10Gi                # Kubernetes does not let an upgrade change the size or the class
  storageClass: ""          # "" = the cluster's default
  postgresql:               # with a URL, the pods have no volumes, and the three values above are ignored
    url: ""                 # as postgresql://smtpmesh@db/mail?sslmode=require
    existingSecret: ""      # its key `password` is that of the database user

# Further sections of cluster.toml. A section with the name of one of the chart's own changes that one; these are the
# listeners `smtp` and `submission`, the providers, and the route `default`. A listener's address has the form ":2526".
config: {}
#  limits: {messages_per_minute: 600}
#  listener: [{name: smtp, relay_domains: [example.org]}]
extraSecrets: []            # further Secrets for `config`; the files of each are in /secrets/NAME

# The cluster's own authority. By default a Job creates it once, in a Secret that outlives the release.
authority:
  certManager: false        # true: cert-manager creates and renews it
  existingSecret: ""        # your own: tls.crt and tls.key of an authority with an ECDSA key

service:
  type: ClusterIP
  annotations: {}
  ports: {smtp: 25, submission: 587}    # by listener; one that is not named here keeps its own port
  loadBalancerSourceRanges: []
ipv6: false                 # true: listen on IPv6 instead of IPv4

# Only relays may reach the ports of gossip and of mail between relays. Each list has entries of a policy's `from`.
networkPolicy:
  enabled: true
  clients: []               # who may reach the listeners; [] = everybody
  monitoring: [{namespaceSelector: {}}]     # who may read the metrics; [] = everybody

# These two need the Prometheus Operator. Its selectors may ask for labels.
serviceMonitor: {enabled: false, labels: {}}
prometheusRule: {enabled: false, labels: {}}

serviceAccount:
  annotations: {}           # such as a role for Amazon SES
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}
sidecarResources:           # also for the Job and the test
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 256Mi}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10025
  runAsGroup: 10025
  fsGroup: 10025
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
env: []                     # further variables of the relay, such as https_proxy
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}                # {} = prefer a machine of its own for each relay
topologySpreadConstraints: []
