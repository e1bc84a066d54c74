# Copy the pod counts from kustomization.yaml into the Jobs and the PodDisruptionBudget.
- source: {kind: ConfigMap, name: ps-run, fieldPath: data.workers}
  targets:
    - select: {kind: Job, name: ps-workers}
      fieldPaths: [spec.completions, spec.parallelism]
- source: {kind: ConfigMap, name: ps-run, fieldPath: data.server-pods}
  targets:
    - select: {kind: Job, name: ps-servers}
      fieldPaths: [spec.completions, spec.parallelism]
- source: {kind: ConfigMap, name: ps-run, fieldPath: data.server-pods-kept}
  targets:
    - select: {kind: PodDisruptionBudget, name: ps-servers}
      fieldPaths: [spec.minAvailable]
