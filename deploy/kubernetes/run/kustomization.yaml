# An example run. Copy or edit this folder, then: kubectl apply -k deploy/kubernetes/run
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
# components: [../gpu, ../s3]
images:
  - {name: registry.example/ps, newName: registry.example/ps, newTag: "1"} # replace with your image
configMapGenerator:
  - name: ps-run
    files: [run.toml, train.py]
    literals:
      - workers=2
      - servers=1
      - server-pods=2 # servers x replicas: a primary and a follower per server
      - server-pods-kept=1 # server-pods - 1: the minimum that stays available during node drains
generatorOptions: {disableNameSuffixHash: true, immutable: true} # a running job's configuration must not change
replacements:
  - path: numbers.yaml
