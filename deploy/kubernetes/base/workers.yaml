apiVersion: batch/v1
kind: Job
metadata:
  name: ps-workers
spec:
  completions: 2 # overridden by workers in ../run
  parallelism: 2
  template:
    metadata:
      labels:
        app.kubernetes.io/component: worker
    spec:
      shareProcessNamespace: true # otherwise SIGTERM does not reach a script that has not joined yet
      containers:
        - name: ps
          args: [worker, "--http=0.0.0.0:7080", /ps/train.py]
          env:
            - {name: PS_LEAVES, value: "143"} # on eviction, leave gracefully and exit 143 so that the pod is replaced
            - {name: PS_PORT, value: "7071"} # worker-to-worker port, for pipeline parallelism and factors=workers
            - {name: OMP_NUM_THREADS, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
