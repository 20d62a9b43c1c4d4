apiVersion: v2
name: smtpmesh
description: A cluster of SMTP relays that route mail around failures
type: application
version: 0.15.0
appVersion: 0.15.0
kubeVersion: ">=1.29.0-0"  # for sidecar containers
keywords: [smtp, mail, relay]
