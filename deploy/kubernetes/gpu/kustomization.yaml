# Give each worker a GPU and enough shared memory for PyTorch's DataLoader.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Job, name: ps-workers}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: ps-workers
      spec:
        template:
          spec:
            tolerations:
              - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
            containers:
              - name: ps
                resources:
                  requests: {cpu: "4", memory: 16Gi}
                  limits: {memory: 16Gi, nvidia.com/gpu: 1}
                volumeMounts:
                  - {name: shared-memory, mountPath: /dev/shm}
            volumes:
              - {name: shared-memory, emptyDir: {medium: Memory, sizeLimit: 8Gi}} # counts toward the memory limit
