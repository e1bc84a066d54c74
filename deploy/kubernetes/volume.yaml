# Storage for checkpoints, controller state, logs and the final model. It is applied separately from the run, so it
# survives `kubectl delete -k`.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: ps-data
spec:
  # storageClassName: set this if the default class does not support the access mode
  accessModes: [ReadWriteMany] # ReadWriteOnce is enough with checkpoints in S3 (./s3) or on a single node
  resources:
    requests:
      storage: 20Gi
