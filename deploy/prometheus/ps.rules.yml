# Alerting rules for `ps` runs. The runbook is in docs/operations/runbook.md.
#
# A run stops exporting series when it ends, so alerts about ended runs look back one hour and then resolve.
groups:
  - name: ps
    rules:
      - alert: PsRunFailed
        expr: last_over_time(ps_failed[1h]) == 1
        for: 1m # do not alert if the run promptly resumes from a checkpoint
        labels: {severity: critical}
        annotations:
          summary: The run at {{ $labels.instance }} has failed.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsControllerGone
        expr: last_over_time(ps_ended[1h]) == 0 unless on (job, instance) ps_ended
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The controller at {{ $labels.instance }} stopped responding before its run finished.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsNoProgress
        expr: |
          max by (job, instance) (changes(ps_worker_clock[5m])) == 0
            and on (job, instance) ps_workers{state="running"} > 0
        for: 10m # must exceed both the longest step and the script's startup time
        labels: {severity: critical}
        annotations:
          summary: No worker of {{ $labels.instance }} has finished a clock for 15 minutes.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsWorkerLost
        expr: ps_worker_lost == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.worker }} of {{ $labels.instance }} was lost and has not been replaced.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsServerWithoutCopy
        expr: ps_server_copied == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Server {{ $labels.server }} of {{ $labels.instance }} has no synchronized follower.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsStraggler
        expr: | # fraction of total worker time spent waiting for one worker
          sum by (job, instance, waited_for) (
            max by (job, instance, worker, waited_for) (
              rate(ps_gate_wait_seconds_sum{waited_for!~"|other"}[5m])
            )
          ) / on (job, instance) group_left ps_workers{state="running"} > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: >-
            The workers of {{ $labels.instance }} spend {{ $value | humanizePercentage }} of their time waiting for
            worker {{ $labels.waited_for }}.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsDiverged
        expr: count by (job, instance, metric) (ps_nonfinite_log == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.metric }} of {{ $labels.instance }} is NaN or infinite at
            {{- with printf "ps_nonfinite_log{instance=%q,metric=%q} == 1" $labels.instance $labels.metric | query
               | sortByLabel "process" }}
            {{- range . }} {{ .Labels.process }}{{ end }}{{ end }}.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsCheckpointsFail
        expr: ps_checkpoint_failing == 1 or ps_checkpoint_age_seconds > 3 * ps_checkpoint_every_seconds + 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Checkpoints of {{ $labels.instance }} are failing or overdue.
          todo: docs/operations/runbook.md, Alerts

      - alert: PsPeersRefused
        expr: increase(ps_refused_peers_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Peers rejected by the controller at {{ $labels.instance }}: {{ printf `%.0f` $value }}."
          todo: docs/operations/runbook.md, Alerts
