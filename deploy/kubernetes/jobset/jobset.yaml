apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: ps
  labels:
    app.kubernetes.io/name: ps
spec:
  network:
    enableDNSHostnames: false # pods find the controller through its Service
  failurePolicy:
    maxRestarts: 3 # all Jobs restart together when one fails
  replicatedJobs:
    - {name: controller, template: {spec: {}}}
    - {name: servers, template: {spec: {}}}
    - {name: workers, template: {spec: {}}}
