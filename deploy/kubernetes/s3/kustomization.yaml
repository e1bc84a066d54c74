# Store checkpoints in S3: set checkpoint_dir = "s3://BUCKET/PATH" in run.toml. Only the controller mounts the volume.
#   kubectl create secret generic ps-s3 --from-literal AWS_ACCESS_KEY_ID=... --from-literal AWS_SECRET_ACCESS_KEY=... \
#     --from-literal AWS_REGION=...              # add AWS_ENDPOINT_URL for an S3-compatible service
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Job}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: every
      spec:
        template:
          spec:
            containers:
              - name: ps
                envFrom:
                  - secretRef: {name: ps-s3}
  - target: {kind: Job, name: ps-(servers|workers)}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: every
      spec:
        template:
          spec:
            volumes:
              - {name: data, persistentVolumeClaim: null, emptyDir: {}}
