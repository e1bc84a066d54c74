apiVersion: batch/v1
kind: Job
metadata:
  name: ps-servers
spec:
  completions: 2 # overridden by server-pods in ../run
  parallelism: 2
  template:
    metadata:
      labels:
        app.kubernetes.io/component: server
    spec:
      # Prefer different nodes for a primary and its follower, so that one node failure cannot kill both.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: ps, app.kubernetes.io/component: server}
      containers:
        - name: ps
          args:
            - server
            - --listen=0.0.0.0:7071
            - --advertise=$(POD_IP)
            - --http=0.0.0.0:7080
          env:
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: values, containerPort: 7071}
          livenessProbe:
            httpGet: {path: /alive, port: http}
            initialDelaySeconds: 30
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
---
# A server is ready only while its follower is, so a node is drained only when no parameters would be lost.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ps-servers
spec:
  minAvailable: 1 # overridden by server-pods-kept in ../run
  selector:
    matchLabels: {app.kubernetes.io/name: ps, app.kubernetes.io/component: server}
