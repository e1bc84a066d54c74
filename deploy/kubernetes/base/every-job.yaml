# Settings shared by the controller, server and worker Jobs.
apiVersion: batch/v1
kind: Job
metadata:
  name: every
spec:
  completionMode: Indexed
  backoffLimitPerIndex: 3
  ttlSecondsAfterFinished: 86400
  podFailurePolicy:
    rules:
      - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]} # evictions are not failures
      - {action: FailJob, onExitCodes: {containerName: ps, operator: In, values: [2]}} # configuration error
  template:
    spec:
      restartPolicy: Never # the Job starts another pod instead
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000 # grants read access to the key and write access to the volume
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: ps
          image: registry.example/ps
          env:
            - {name: PS_KEY, value: /key/cluster.key}
            - {name: PS_CONTROLLER, value: "ps-controller:7070"}
            - {name: HOME, value: /tmp}
            - {name: PYTHONUNBUFFERED, value: "1"}
          ports:
            - {name: http, containerPort: 7080}
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            failureThreshold: 1
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /ps}
            - {name: key, mountPath: /key}
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: run, configMap: {name: ps-run}}
        - {name: key, secret: {secretName: ps-key, defaultMode: 0400}}
        - {name: data, persistentVolumeClaim: {claimName: ps-data}}
        - {name: tmp, emptyDir: {}}
