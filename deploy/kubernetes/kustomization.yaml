# kubectl apply -k deploy/kubernetes, as docs/deploy.md describes.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [smtpmesh.yaml]
images:
- {name: smtpmesh, newName: registry.example.org/smtpmesh}
