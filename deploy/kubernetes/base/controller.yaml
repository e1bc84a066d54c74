apiVersion: v1
kind: Service
metadata:
  name: ps-controller
spec:
  clusterIP: None
  publishNotReadyAddresses: true # the controller becomes ready only after its peers have connected
  selector:
    app.kubernetes.io/name: ps
    app.kubernetes.io/component: controller
  ports:
    - {name: control, port: 7070}
    - {name: http, port: 7080}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: ps-controller
spec:
  completions: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/component: controller
    spec:
      containers:
        - name: ps
          args:
            - controller
            - --host=0.0.0.0
            - --http=0.0.0.0:7080
            - --config=/ps/run.toml
            - --servers=$(SERVERS)
            - --workers=$(WORKERS)
            - --state=/data/controller-$(JOB) # a replacement pod recovers from this file
            - --log-dir=/data/logs
          env:
            - name: JOB
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
            - {name: PS_LAUNCH_ID, value: "$(JOB)"} # a replacement pod does not repeat resume = "never" or N
            - {name: SERVERS, valueFrom: {configMapKeyRef: {name: ps-run, key: servers}}}
            - {name: WORKERS, valueFrom: {configMapKeyRef: {name: ps-run, key: workers}}}
          ports:
            - {name: control, containerPort: 7070}
          livenessProbe:
            httpGet: {path: /alive, port: http}
            initialDelaySeconds: 30
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}
