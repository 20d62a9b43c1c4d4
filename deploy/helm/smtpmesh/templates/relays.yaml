{{- $name := include "smtpmesh.name" . }}
{{- $secrets := include "smtpmesh.secrets" . | fromJsonArray }}
{{- $has_volumes := not .Values.queue.postgresql.url -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  podManagementPolicy: Parallel
  minReadySeconds: 10  # a restarted relay rejoins the cluster before the next one hands over its mail
  selector:
    matchLabels: { {{- include "smtpmesh.relays" . -}} }
  template:
    metadata:
      labels: { {{- include "smtpmesh.relays" . }}{{ range $key, $value := .Values.podLabels }}, {{ quote $key }}: {{ quote $value }}{{ end -}} }
      annotations:
        kubectl.kubernetes.io/default-container: relay
        checksum/config: {{ print (include "smtpmesh.node.toml" .) (include "smtpmesh.cluster.toml" .) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- include "smtpmesh.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- if $has_volumes }}
      terminationGracePeriodSeconds: 86400  # only a pod that is removed while it has mail needs more than 150 s
      {{- else }}
      terminationGracePeriodSeconds: 150
      {{- end }}
      {{- with .Values.affinity }}
      affinity: {{ toJson . }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { {{- include "smtpmesh.relays" . -}} }
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      initContainers:
      - name: sidecar  # the only container that sees the authority's key
        {{- include "smtpmesh.container" . | nindent 8 }}
        restartPolicy: Always
        args: [pod, sidecar, /authority{{ if not $has_volumes }}, --no-volumes{{ end }}]
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        startupProbe: {exec: {command: [test, -e, /identity/ca.crt]}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 60, terminationGracePeriodSeconds: 10}
        lifecycle:
          preStop: {exec: {command: [sleep, "2"]}}  # a process that has only just started would miss its SIGTERM
        resources: {{- toYaml .Values.sidecarResources | nindent 10 }}
        volumeMounts:
        - {name: authority, mountPath: /authority, readOnly: true}
        - {name: identity, mountPath: /identity}
        - {name: config, mountPath: /etc/smtpmesh, readOnly: true}
        - {name: data, mountPath: /var/lib/smtpmesh}  # for the relay's admin socket
      containers:
      - name: relay
        {{- include "smtpmesh.container" . | nindent 8 }}
        args: [run]
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        {{- with .Values.env }}{{ toYaml . | nindent 8 }}{{ end }}
        ports:
        {{- range include "smtpmesh.ports" . | fromJson }}
        - {containerPort: {{ . }}}
        {{- end }}
        - {name: gossip, containerPort: 7946}
        - {name: mesh, containerPort: 7925}
        - {name: metrics, containerPort: 9427}
        startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 150, terminationGracePeriodSeconds: 150}
        livenessProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 6, terminationGracePeriodSeconds: 150}
        readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 3, timeoutSeconds: 3}
        lifecycle:
          {{- if $has_volumes }}
          preStop: {exec: {command: [smtpmesh, pod, drain, --timeout, 60s]}}
          {{- else }}
          preStop: {exec: {command: [smtpmesh, node, drain, --until-restart, --wait, --timeout, 60s]}}
          {{- end }}
        resources: {{- toYaml .Values.resources | nindent 10 }}
        volumeMounts:
        - {name: identity, mountPath: /identity, readOnly: true}
        - {name: config, mountPath: /etc/smtpmesh, readOnly: true}
        - {name: data, mountPath: /var/lib/smtpmesh}
        - {name: tmp, mountPath: /tmp}
        {{- range $number, $secret := $secrets }}
        - {name: secret-{{ $number }}, mountPath: /secrets/{{ $secret }}, readOnly: true}
        {{- end }}
      volumes:
      - {name: authority, secret: {secretName: {{ include "smtpmesh.authority" . | quote }}}}
      - {name: identity, emptyDir: {medium: Memory}}
      - {name: config, configMap: {name: {{ $name }}}}
      - {name: tmp, emptyDir: {}}
      {{- range $number, $secret := $secrets }}
      - {name: secret-{{ $number }}, secret: {secretName: {{ quote $secret }}}}
      {{- end }}
  {{- if $has_volumes }}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote .Values.queue.size }}}}
      {{- with .Values.queue.storageClass }}
      storageClassName: {{ quote . }}
      {{- end }}
  {{- else }}
      - {name: data, emptyDir: {}}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { {{- include "smtpmesh.relays" . -}} }
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
rules:  # the number of replicas tells a pod that restarts from one that is removed
- {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}}]
