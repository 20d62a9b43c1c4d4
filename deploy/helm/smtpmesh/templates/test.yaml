{{- $name := include "smtpmesh.name" . -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  labels: { {{- include "smtpmesh.labels" . -}} }
  annotations: {helm.sh/hook: test}
spec:
  {{- include "smtpmesh.pod" . | nindent 2 }}
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
  - name: test
    {{- include "smtpmesh.container" . | nindent 4 }}
    command: [python3, -c, {{ .Files.Get "files/check.py" | toJson }}]
    args: [{{ $name }}, {{ .Values.service.ports.smtp | default 2525 | quote }}]
    resources: {{- toYaml .Values.sidecarResources | nindent 6 }}
