{{- $name := include "smtpmesh.authority" . }}
{{- if and .Values.authority.certManager .Values.authority.existingSecret }}
{{- fail "authority has both certManager and an existingSecret; remove one" }}
{{- else if .Values.authority.certManager -}}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
spec: {selfSigned: {}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
spec:
  secretName: {{ $name }}
  issuerRef: {name: {{ $name }}}
  isCA: true
  commonName: mesh
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}  # the pods' keys are derived from this one
{{- else if not .Values.authority.existingSecret }}
{{- /* These are hooks, so that the right to create Secrets lasts only while the Job runs. */}}
{{- $hook := "helm.sh/hook: 'pre-install,pre-upgrade', helm.sh/hook-delete-policy: 'before-hook-creation,hook-succeeded'" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  annotations: { {{- $hook -}} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  annotations: { {{- $hook -}} }
rules:
- {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  annotations: { {{- $hook -}} }
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}}]
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  annotations: { {{- $hook }}, helm.sh/hook-weight: "1"}
spec:
  ttlSecondsAfterFinished: 60  # without Helm, a Job that remained would refuse the next image
  template:
    spec:
      {{- include "smtpmesh.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      restartPolicy: OnFailure
      containers:
      - name: authority
        {{- include "smtpmesh.container" . | nindent 8 }}
        args: [pod, authority, {{ $name }}]
        resources: {{- toYaml .Values.sidecarResources | nindent 10 }}
{{- end }}
