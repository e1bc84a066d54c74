# Base resources for a run. The ../run overlay supplies the image, script, options and pod counts.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [controller.yaml, servers.yaml, workers.yaml, network.yaml]
patches:
  - path: every-job.yaml
    target: {kind: Job}
labels:
  - pairs: {app.kubernetes.io/name: ps}
    includeTemplates: true
