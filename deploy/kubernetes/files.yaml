# A pod for copying files from the volume: kubectl cp ps-files:/data/model.safetensors model.safetensors
apiVersion: v1
kind: Pod
metadata:
  name: ps-files
spec:
  automountServiceAccountToken: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: ps
      image: registry.example/ps:1 # replace with your image
      command: [sleep, infinity]
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
  terminationGracePeriodSeconds: 0
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: ps-data}}
