# prometheus --config.file=prometheus.yml
global:
  scrape_interval: 15s # a finished run waits up to a minute for one final scrape
rule_files: [ps.rules.yml]
scrape_configs:
  - job_name: ps
    static_configs:
      - targets: ["controller.example:7080"] # the --http address of each `psctl run` or `psctl controller`
    authorization: # required if the cluster has a key: psctl key --token cluster.key > ps.token
      credentials_file: ps.token
