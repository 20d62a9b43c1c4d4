# README.md has a worked example. A Secret that is named here must exist in the release's namespace.

enabled: true               # for the `condition` of a parent chart; false renders nothing
nameOverride: ""            # replaces `smtpmesh` in names and labels
fullnameOverride: ""        # the name of the objects; changing either name later makes new relays with new volumes
namespaceOverride: ""
commonLabels: {}            # for all objects and pods
commonAnnotations: {}       # for all objects
global: {}                  # imageRegistry, imagePullSecrets and storageClass are used

image:
  registry: ""              # replaces a registry in `repository`; global.imageRegistry replaces this
  repository: smtpmesh
  tag: ""                   # "" = the chart's appVersion
  digest: ""                # as sha256:...
  pullPolicy: IfNotPresent
imagePullSecrets: []        # as [{name: registry}]

replicas: 3
hostname: ""                # the name in the greeting and in EHLO; "" = each pod's name in the cluster's DNS
zone: ""                    # the zone that `smtpmesh nodes` shows for each relay
zoneLabel: ""               # a label of the pod that has its zone instead, as topology.kubernetes.io/zone

# The smart hosts by name, which share all mail. Each takes the keys of [[smart_host]], and its password either as
# `password` or from `existingSecret`, whose key is `password` or `existingSecretKey`. Instead of `user`,
# `existingSecretUserKey` names the Secret's key that has the user. With a user, TLS is verified, and the default port is 587.
providers: {}
#  main: {host: smtp.example.net, user: relay, existingSecret: provider}
#  ses: {provider: ses, region: eu-west-1, existingSecret: ses, existingSecretUserKey: username}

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
  size: 10Gi                # Kubernetes does not let an upgrade change this or the next four values
  storageClass: ""          # "" = the cluster's default
  accessModes: [ReadWriteOnce]
  labels: {}                # of the volume claims
  annotations: {}
  postgresql:               # with a URL, the pods have no volumes, and the values above are ignored
    url: ""                 # as postgresql://smtpmesh@db/mail?sslmode=verify-full
    existingSecret: ""      # its key `password` is that of the database user

# Further sections of cluster.toml. A section with the name of one of the chart's own changes that one; these are the
# listeners `smtp` and `submission`, the providers, and the route `default`. A listener's address has the form ":2526".
config: {}
#  limits: {messages_per_minute: 600}
#  listener: [{name: smtp, relay_domains: [example.org]}]
extraSecrets: []            # further Secrets for `config`; the files of each are in /secrets/NAME
configCheck:
  enabled: true             # a Job checks the configuration with the new image before an upgrade writes it

# The cluster's own authority. By default a Job creates it once, in a Secret that outlives the release.
authority:
  certManager: false        # true: cert-manager creates and renews it
  existingSecret: ""        # your own: tls.crt and tls.key of an authority with an ECDSA key

service:
  type: ClusterIP
  labels: {}
  annotations: {}
  ports: {smtp: 25, submission: 587}    # by listener; one that is not named here keeps its own port
  nodePorts: {}             # by listener, as {smtp: 30025}
  externalTrafficPolicy: Local    # with Cluster, strangers appear to come from the cluster's own addresses
  loadBalancerSourceRanges: []
  # These keys of a Service are passed on too: loadBalancerClass, loadBalancerIP, allocateLoadBalancerNodePorts,
  # healthCheckNodePort, clusterIP, externalIPs, internalTrafficPolicy, trafficDistribution, sessionAffinity,
  # sessionAffinityConfig, ipFamilies and ipFamilyPolicy.
ipv6: false                 # true: listen on IPv6 instead of IPv4

# Only relays may reach the ports of gossip and of mail between relays. Each list has entries of a policy's `from`.
networkPolicy:
  enabled: true
  clients: []               # who may reach the listeners; [] = everybody
  monitoring: [{namespaceSelector: {}}]     # who may read the metrics; [] = everybody
  extraIngress: []          # further rules
  egress: []                # rules for DNS, the API server and the providers; [] = the relays may reach everything

# These two need the Prometheus Operator. Its selectors may ask for labels.
serviceMonitor:
  enabled: false
  namespace: ""
  labels: {}
  annotations: {}
  interval: ""
  scrapeTimeout: ""
  relabelings: []
  metricRelabelings: []     # honorLabels, targetLabels and podTargetLabels are passed on too
prometheusRule:
  enabled: false
  namespace: ""
  labels: {}
  annotations: {}
  rules: []                 # further rules

rbac:
  create: true              # false: you let the account get statefulsets/scale of the relays
serviceAccount:
  create: true
  name: ""                  # "" = the name of the objects, or `default` if none is created
  labels: {}
  annotations: {}           # such as a role for Amazon SES
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {memory: 1Gi}
sidecarResources:           # also for the Jobs and the test
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 256Mi}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10025
  runAsGroup: 10025
  fsGroup: 10025
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:            # of each container
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
startupProbe: {periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 150, terminationGracePeriodSeconds: 150}
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6, terminationGracePeriodSeconds: 150}
readinessProbe: {periodSeconds: 3, timeoutSeconds: 3}
podDisruptionBudget: {enabled: true, maxUnavailable: 1}     # minAvailable replaces maxUnavailable

extraEnv: []                # further variables of the relay, such as https_proxy; `env` is the same
envFrom: []
extraVolumes: []
extraVolumeMounts: []       # of the relay
extraInitContainers: []
extraContainers: []
extraObjects: []            # further manifests, which may use templates

minReadySeconds: 10         # lets a restarted relay rejoin the cluster before the next one hands over its mail
podAnnotations: {}          # also of the pods of the Jobs and the test
jobPodAnnotations: {}       # extends and overrides podAnnotations for those pods, as {linkerd.io/inject: disabled}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}                # unless you set podAntiAffinity, each pod prefers a machine of its own
topologySpreadConstraints: []
# These are passed on too: runtimeClassName, schedulerName, dnsPolicy, dnsConfig, hostAliases, updateStrategy,
# revisionHistoryLimit, and terminationGracePeriodSeconds, which must be 150 or more; README.md has its defaults.
