{{- $name := include "smtpmesh.name" . }}
{{- $ports := include "smtpmesh.ports" . | fromJson -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  externalTrafficPolicy: Local  # otherwise strangers would appear to come from the cluster's own addresses
  {{- end }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: { {{- include "smtpmesh.relays" . -}} }
  ports:
  {{- range $listener, $port := $ports }}
  - {name: {{ $listener | lower | replace "_" "-" | replace "." "-" | quote }}, port: {{ get $.Values.service.ports $listener | default $port }}, targetPort: {{ $port }}}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: { {{- include "smtpmesh.relays" . -}} }
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a relay that starts or drains still needs the others
  selector: { {{- include "smtpmesh.relays" . -}} }
  ports:
  - {name: gossip, port: 7946}
  - {name: mesh, port: 7925}
  - {name: metrics, port: 9427}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
spec:
  podSelector:
    matchLabels: { {{- include "smtpmesh.relays" . -}} }
  policyTypes: [Ingress]
  ingress:
  - from:  # the relays, and the pod of `helm test`
    - podSelector:
        matchLabels: { {{- include "smtpmesh.labels" . -}} }
  - ports:
    {{- range $ports }}
    - {port: {{ . }}}
    {{- end }}
    {{- with .Values.networkPolicy.clients }}
    from: {{ toJson . }}
    {{- end }}
  - ports: [{port: 9427}]
    {{- with .Values.networkPolicy.monitoring }}
    from: {{ toJson . }}
    {{- end }}
{{- end }}
