apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches: # a JobSet restarts by creating new Jobs, so only its own UID identifies the launch
  - target: {kind: Job, name: ps-controller}
    patch: |
      apiVersion: batch/v1
      kind: Job
      metadata:
        name: ps-controller
      spec:
        template:
          spec:
            containers:
              - name: ps
                env:
                  - name: PS_LAUNCH_ID
                    value: null
                    valueFrom:
                      fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-uid']"}
replacements:
  - source: {kind: Job, name: ps-controller, fieldPath: spec}
    targets: [{select: {kind: JobSet}, fieldPaths: ["spec.replicatedJobs.[name=controller].template.spec"]}]
  - source: {kind: Job, name: ps-servers, fieldPath: spec}
    targets: [{select: {kind: JobSet}, fieldPaths: ["spec.replicatedJobs.[name=servers].template.spec"]}]
  - source: {kind: Job, name: ps-workers, fieldPath: spec}
    targets: [{select: {kind: JobSet}, fieldPaths: ["spec.replicatedJobs.[name=workers].template.spec"]}]
