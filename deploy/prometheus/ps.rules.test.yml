# promtool test rules ps.rules.test.yml
rule_files: [ps.rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy run that finishes raises no alerts
    interval: 1m
    input_series:
      - {series: 'ps_ended{instance="run"}', values: "0x58 1 _x200"}
      - {series: 'ps_failed{instance="run"}', values: "0x59 _x200"}
      - {series: 'ps_workers{instance="run", state="running"}', values: "2x59 _x200"}
      - {series: 'ps_worker_clock{instance="run", worker="0"}', values: "0+100x59 _x200"}
      - {series: 'ps_worker_clock{instance="run", worker="1"}', values: "0+100x59 _x200"}
      - {series: 'ps_worker_lost{instance="run", worker="0"}', values: "0x59 _x200"}
      - {series: 'ps_server_copied{instance="run", server="0"}', values: "0x5 1x20 0x5 1x27 _x200"}
      - {series: 'ps_checkpoint_failing{instance="run"}', values: "0x59 _x200"}
      - {series: 'ps_checkpoint_every_seconds{instance="run"}', values: "600x59 _x200"}
      - {series: 'ps_checkpoint_age_seconds{instance="run"}', values: "0+60x25 0+60x33 _x200"}
      - {series: 'ps_refused_peers_total{instance="run"}', values: "3x59 _x200"}
      - {series: 'ps_nonfinite_log{instance="run", process="worker:0", metric="loss"}', values: "0x59 _x200"}
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:0", worker="0", waited_for="1"}'
        values: "0+10x59 _x200"
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', eval_time: 4h, exp_samples: []}

  - name: a failed run alerts for an hour unless it restarts
    interval: 15s
    input_series:
      - {series: 'ps_failed{instance="over"}', values: "0x39 1 _x800"}
      - {series: 'ps_ended{instance="over"}', values: "0x39 1 _x800"}
      - {series: 'ps_failed{instance="again"}', values: "0x39 1 0x800"}
    alert_rule_test:
      - &failed
        alertname: PsRunFailed
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: critical, instance: over}
            exp_annotations:
              summary: The run at over has failed.
              todo: docs/operations/runbook.md, Alerts
      - {<<: *failed, eval_time: 65m}
      - {alertname: PsRunFailed, eval_time: 75m, exp_alerts: []}
      - {alertname: PsControllerGone, eval_time: 20m, exp_alerts: []}

  - name: the controller disappears during a run
    interval: 15s
    input_series:
      - {series: 'ps_ended{job="ps", instance="gone"}', values: "0x39 stale _x800"}
      - {series: 'ps_ended{job="ps", instance="back"}', values: "0x39 stale _x5 0x800"}
    alert_rule_test:
      - alertname: PsControllerGone
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: ps, instance: gone}
            exp_annotations:
              summary: The controller at gone stopped responding before its run finished.
              todo: docs/operations/runbook.md, Alerts
      - {alertname: PsControllerGone, eval_time: 75m, exp_alerts: []}

  - name: no progress
    interval: 1m
    input_series:
      - {series: 'ps_workers{instance="stalled", state="running"}', values: "2x60"}
      - {series: 'ps_worker_clock{instance="stalled", worker="0"}', values: "0+9x10 90x50"}
      - {series: 'ps_worker_clock{instance="stalled", worker="1"}', values: "0+9x10 90x50"}
      - {series: 'ps_workers{instance="one works", state="running"}', values: "2x60"}
      - {series: 'ps_worker_clock{instance="one works", worker="0"}', values: "0+9x60"}
      - {series: 'ps_worker_clock{instance="one works", worker="1"}', values: "0x60"}
      - {series: 'ps_workers{instance="waits for a job", state="running"}', values: "0x60"}
      - {series: 'ps_worker_clock{instance="waits for a job", worker="0"}', values: "0x60"}
    alert_rule_test:
      - {alertname: PsNoProgress, eval_time: 20m, exp_alerts: []}
      - alertname: PsNoProgress
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: critical, instance: stalled}
            exp_annotations:
              summary: No worker of stalled has finished a clock for 15 minutes.
              todo: docs/operations/runbook.md, Alerts

  - name: a lost worker and an unreplicated server
    interval: 1m
    input_series:
      - {series: 'ps_worker_lost{instance="run", worker="0"}', values: "0x20 1x3 0x40"} # restarted
      - {series: 'ps_worker_lost{instance="run", worker="1"}', values: "0x20 1x30 0x40"}
      - {series: 'ps_server_copied{instance="run", server="2"}', values: "1x20 0x30 1x40"}
    alert_rule_test:
      - alertname: PsWorkerLost
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: run, worker: 1}
            exp_annotations:
              summary: Worker 1 of run was lost and has not been replaced.
              todo: docs/operations/runbook.md, Alerts
      - alertname: PsServerWithoutCopy
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, instance: run, server: 2}
            exp_annotations:
              summary: Server 2 of run has no synchronized follower.
              todo: docs/operations/runbook.md, Alerts
      - {alertname: PsWorkerLost, eval_time: 55m, exp_alerts: []}
      - {alertname: PsServerWithoutCopy, eval_time: 55m, exp_alerts: []}

  - name: two workers wait for the third, with overlapping waits on different servers
    interval: 1m
    input_series:
      - {series: 'ps_workers{instance="run", state="running"}', values: "3x60"}
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:0", worker="0", waited_for="2"}'
        values: "0+30x60"
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:1", worker="0", waited_for="2"}'
        values: "0+24x60"
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:0", worker="1", waited_for="2"}'
        values: "0+42x60"
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:0", worker="2", waited_for="0"}'
        values: "0+3x60"
      - series: 'ps_gate_wait_seconds_sum{instance="run", process="server:0", worker="other", waited_for="other"}'
        values: "0+90x60"
    alert_rule_test:
      - alertname: PsStraggler
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, instance: run, waited_for: 2}
            exp_annotations:
              summary: The workers of run spend 40% of their time waiting for worker 2.
              todo: docs/operations/runbook.md, Alerts

  - name: a loss that is NaN
    interval: 1m
    input_series:
      - {series: 'ps_nonfinite_log{instance="run", process="worker:0", metric="loss"}', values: "0x9 1x30"}
      - {series: 'ps_nonfinite_log{instance="run", process="worker:1", metric="loss"}', values: "0x9 1x30"}
      - {series: 'ps_nonfinite_log{instance="run", process="worker:1", metric="accuracy"}', values: "0x40"}
    alert_rule_test:
      - alertname: PsDiverged
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: warning, instance: run, metric: loss}
            exp_annotations:
              summary: loss of run is NaN or infinite at worker:0 worker:1.
              todo: docs/operations/runbook.md, Alerts

  - name: checkpoints fail or hang
    interval: 1m
    input_series:
      - {series: 'ps_checkpoint_failing{instance="full disk"}', values: "0x9 1x60"}
      - {series: 'ps_checkpoint_failing{instance="hangs"}', values: "0x60"}
      - {series: 'ps_checkpoint_every_seconds{instance="hangs"}', values: "600x60"}
      - {series: 'ps_checkpoint_age_seconds{instance="hangs"}', values: "0+60x60"}
    alert_rule_test:
      - alertname: PsCheckpointsFail
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, instance: full disk}
            exp_annotations:
              summary: Checkpoints of full disk are failing or overdue.
              todo: docs/operations/runbook.md, Alerts
      - alertname: PsCheckpointsFail
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: warning, instance: full disk}
            exp_annotations:
              summary: Checkpoints of full disk are failing or overdue.
              todo: docs/operations/runbook.md, Alerts
          - exp_labels: {severity: warning, instance: hangs}
            exp_annotations:
              summary: Checkpoints of hangs are failing or overdue.
              todo: docs/operations/runbook.md, Alerts

  - name: rejected peers
    interval: 1m
    input_series:
      - {series: 'ps_refused_peers_total{instance="run"}', values: "0x9 2x60"}
    alert_rule_test:
      - alertname: PsPeersRefused
        eval_time: 12m
        exp_alerts:
          - exp_labels: {severity: warning, instance: run}
            exp_annotations:
              summary: "Peers rejected by the controller at run: 2."
              todo: docs/operations/runbook.md, Alerts
      - {alertname: PsPeersRefused, eval_time: 30m, exp_alerts: []}
