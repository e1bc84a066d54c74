# The ../run overlay as a single JobSet. Requires the JobSet controller (jobset.sigs.k8s.io).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../run, jobset.yaml]
components: [copied] # copy the Job specs into the JobSet
patches: # then delete the standalone Jobs
  - target: {kind: Job}
    patch: |
      $patch: delete
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: every
