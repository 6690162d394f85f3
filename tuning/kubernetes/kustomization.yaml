apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: highwater
resources: [seccomp.yaml, cluster.yaml]
configMapGenerator:
  - name: highwater
    files: [node.yaml]
images:
  # Name the registry to which you pushed the image of ../Containerfile.
  - name: highwater
    newName: registry.example/highwater
    newTag: 0.1.0
