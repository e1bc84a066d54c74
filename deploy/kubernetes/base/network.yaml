# Only the run's pods may reach the control and data ports. The dashboard and metrics port is open to all.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ps
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: ps}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app.kubernetes.io/name: ps}}}]
      ports: [{port: 7070}, {port: 7071}]
    - ports: [{port: 7080}]
