apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: highwater
resources:
  - cluster.yaml
# For io_uring, which is faster, uncomment these two lines. An image older than 0.1.4 does not start without them.
#  - seccomp.yaml
#patches: [path: io-uring.yaml]
configMapGenerator:
  - name: highwater
    files: [node.yaml]
images:
  # Name the registry to which you pushed the image of ../Containerfile.
  - name: highwater
    newName: registry.example/highwater
    newTag: 0.1.8
