# Rendered from the Helm chart with values.yaml, as docs/deploy.md describes.
# Sources: eb3077fe7e478e9a
---
# Source: smtpmesh/templates/network.yaml
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
  policyTypes: [Ingress]
  ingress:
  - from:  # the relays, and the pod of `helm test`
    - podSelector:
        matchLabels: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh"}
  - ports:
    - {port: 2525}
  - ports: [{port: 9427}]
    from: [{"namespaceSelector":{}}]
---
# Source: smtpmesh/templates/relays.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
---
# Source: smtpmesh/templates/relays.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
---
# Source: smtpmesh/templates/configuration.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
data:
  node.toml: |
    include = "cluster.toml"

    [node]
    name = "${POD_NAME}"
    hostname = ""
    data_dir = "/var/lib/smtpmesh"

    [cluster]
    ca = "/identity/ca.crt"
    certificate = "/identity/node.crt"
    key = "/identity/node.key"

    [gossip]
    listen = "0.0.0.0:7946"
    advertise = "${POD_NAME}.smtpmesh-peers:7946"
    join = ["smtpmesh-0.smtpmesh-peers:7946", "smtpmesh-1.smtpmesh-peers:7946"]

    [mesh]
    listen = "0.0.0.0:7925"
    advertise = "${POD_NAME}.smtpmesh-peers:7925"

    [metrics]
    listen = ":9427"
  cluster.toml: |
    [admin]
    peers = "change"

    [[listener]]
    allow_networks = []
    listen = ":2525"
    name = "smtp"

    [queue]
    copies = 2

    [[route]]
    domains = ["*"]
    name = "default"
    via = ["main"]

    [[smart_host]]
    host = "smtp.example.net"
    name = "main"
    password_file = "/secrets/provider/password"
    port = 587
    tls = "starttls"
    user = "relay"
---
# Source: smtpmesh/templates/relays.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
rules:  # the number of replicas tells a pod that restarts from one that is removed
- {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [smtpmesh], verbs: [get]}
---
# Source: smtpmesh/templates/relays.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: smtpmesh}
subjects: [{kind: ServiceAccount, name: "smtpmesh"}]
---
# Source: smtpmesh/templates/network.yaml
apiVersion: v1
kind: Service
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
spec:
  type: ClusterIP
  selector: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
  ports:
  - name: "smtp"
    port: 25
    targetPort: 2525
---
# Source: smtpmesh/templates/network.yaml
apiVersion: v1
kind: Service
metadata:
  name: smtpmesh-peers
  labels:
    app.kubernetes.io/component: relay
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a relay that starts or drains still needs the others
  selector: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
  ports:
  - {name: gossip, port: 7946}
  - {name: mesh, port: 7925}
  - {name: metrics, port: 9427}
---
# Source: smtpmesh/templates/relays.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: smtpmesh
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
spec:
  serviceName: smtpmesh-peers
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: relay
        app.kubernetes.io/instance: smtpmesh
        app.kubernetes.io/name: smtpmesh
        app.kubernetes.io/version: 0.15.0
      annotations:
        kubectl.kubernetes.io/default-container: relay
        checksum/config: "cd61b57b5d14716b923a49e33d22eb2f6d114aea74136c73d1ba12b9a61ec27f"
    spec:
      enableServiceLinks: false  # their variables would begin with SMTPMESH_, as the relay's own do
      securityContext:
        fsGroup: 10025
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10025
        runAsNonRoot: true
        runAsUser: 10025
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: "smtpmesh"
      automountServiceAccountToken: true  # to read the number of replicas, whatever the account's default is
      terminationGracePeriodSeconds: 300
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: "smtpmesh", app.kubernetes.io/instance: "smtpmesh", app.kubernetes.io/component: relay}
      initContainers:
      - name: sidecar  # the only container that sees the authority's key
        image: "smtpmesh:0.15.0"
        imagePullPolicy: IfNotPresent
        securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
        restartPolicy: Always
        args: [pod, sidecar, /authority]
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        startupProbe: {exec: {command: [test, -e, /identity/ca.crt]}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 60, terminationGracePeriodSeconds: 10}
        readinessProbe: {exec: {command: [test, "!", -e, /tmp/unready]}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 2}
        lifecycle:
          preStop: {exec: {command: [sleep, "2"]}}  # a process that has only just started would miss its SIGTERM
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 10m
            memory: 64Mi
        volumeMounts:
        - {name: authority, mountPath: /authority, readOnly: true}
        - {name: identity, mountPath: /identity}
        - {name: config, mountPath: /etc/smtpmesh, readOnly: true}
        - {name: data, mountPath: /var/lib/smtpmesh}  # for the relay's admin socket
        - {name: tmp, mountPath: /tmp, readOnly: true}
      containers:
      - name: relay
        image: "smtpmesh:0.15.0"
        imagePullPolicy: IfNotPresent
        securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
        args: [run]
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_GRACE_PERIOD, value: 300s}
        - {name: POD_UNREADY_FILE, value: /tmp/unready}
        ports:
        - {containerPort: 2525}
        - {name: gossip, containerPort: 7946}
        - {name: mesh, containerPort: 7925}
        - {name: metrics, containerPort: 9427}
        startupProbe: {"failureThreshold":150,"httpGet":{"path":"/livez","port":"metrics"},"periodSeconds":2,"terminationGracePeriodSeconds":150,"timeoutSeconds":5}
        livenessProbe: {"failureThreshold":6,"httpGet":{"path":"/livez","port":"metrics"},"periodSeconds":10,"terminationGracePeriodSeconds":150,"timeoutSeconds":5}
        readinessProbe: {"httpGet":{"path":"/readyz","port":"metrics"},"periodSeconds":3,"timeoutSeconds":3}
        lifecycle:
          preStop: {exec: {command: [smtpmesh, pod, drain, --timeout, 60s]}}
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 250m
            memory: 256Mi
        volumeMounts:
        - {name: identity, mountPath: /identity, readOnly: true}
        - {name: config, mountPath: /etc/smtpmesh, readOnly: true}
        - {name: data, mountPath: /var/lib/smtpmesh}
        - {name: tmp, mountPath: /tmp}
        - {name: secret-0, mountPath: /secrets/provider, readOnly: true}
      volumes:
      - {name: authority, secret: {secretName: "smtpmesh-authority"}}
      - {name: identity, emptyDir: {medium: Memory}}
      - {name: config, configMap: {name: smtpmesh}}
      - {name: tmp, emptyDir: {}}
      - {name: secret-0, secret: {secretName: "provider"}}
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: ["ReadWriteOnce"]
      resources: {requests: {storage: "10Gi"}}
---
# Source: smtpmesh/templates/authority.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: smtpmesh-authority
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: smtpmesh/templates/authority.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: smtpmesh-authority
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
- {apiGroups: [""], resources: [secrets], verbs: [create]}
---
# Source: smtpmesh/templates/authority.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: smtpmesh-authority
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: smtpmesh-authority}
subjects: [{kind: ServiceAccount, name: smtpmesh-authority}]
---
# Source: smtpmesh/templates/authority.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: smtpmesh-authority
  labels:
    app.kubernetes.io/instance: smtpmesh
    app.kubernetes.io/name: smtpmesh
    app.kubernetes.io/version: 0.15.0
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "1"
spec:
  ttlSecondsAfterFinished: 60  # without Helm, a Job that remained would refuse the next image
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: smtpmesh
        app.kubernetes.io/name: smtpmesh
        app.kubernetes.io/version: 0.15.0
      annotations: {}
    spec:
      enableServiceLinks: false  # their variables would begin with SMTPMESH_, as the relay's own do
      securityContext:
        fsGroup: 10025
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10025
        runAsNonRoot: true
        runAsUser: 10025
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: smtpmesh-authority
      restartPolicy: OnFailure
      containers:
      - name: authority
        image: "smtpmesh:0.15.0"
        imagePullPolicy: IfNotPresent
        securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
        args: [pod, authority, smtpmesh-authority]
        resources:
          limits:
            memory: 256Mi
          requests:
            cpu: 10m
            memory: 64Mi
