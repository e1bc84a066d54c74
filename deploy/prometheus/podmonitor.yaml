# Scrape a deploy/kubernetes run with the Prometheus Operator. Create the token first:
#   kubectl create secret generic ps-token --from-literal token="$(psctl key --token cluster.key)"
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: ps
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: ps, app.kubernetes.io/component: controller}
  podMetricsEndpoints:
    - port: http
      authorization:
        credentials: {name: ps-token, key: token}
      relabelings: # keep the same labels when the controller's pod is replaced
        - {sourceLabels: [namespace, __meta_kubernetes_pod_label_job_name], separator: /, targetLabel: instance}
        - {action: labeldrop, regex: pod}
