site_name: ps
site_description: A parameter server for heterogeneous, preemptible or low-bandwidth clusters
site_dir: build/site
use_directory_urls: false
strict: true
hooks: [docs/hooks.py]
exclude_docs: |
  *.py
  __pycache__/
not_in_nav: /repository/
extra_css: [site.css]

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # web fonts would load from another host
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      toc_depth: 3

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # parse the source, so that no framework has to be installed
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

# docs/generate.py copies this list to README.md and docs/index.md. docs/hooks.py provides the repository/ pages.
nav:
  - Home: index.md
  - Get started:
      - Installation: get-started/installation.md
      - Quickstart: get-started/quickstart.md
      - Concepts and glossary: get-started/concepts.md
      - Migration: get-started/migration.md
      - Examples: get-started/examples.md
  - Training:
      - Unchanged DDP scripts: training/torchrun.md
      - NumPy client: training/numpy-client.md
      - PyTorch: training/pytorch.md
      - JAX: training/jax.md
      - Hugging Face: training/huggingface.md
      - Spark: training/spark.md
      - Data loading: training/data-loading.md
      - Consistency models: training/consistency.md
      - DiLoCo: training/diloco.md
      - Gradient compression: training/compression.md
      - Embedding tables: training/embedding-tables.md
      - Pipeline parallelism: training/pipeline-parallelism.md
      - L-BFGS: training/lbfgs.md
      - Serving: training/serving.md
  - Operations:
      - Launching: operations/launching.md
      - Clusters: operations/clusters.md
      - Fault tolerance: operations/fault-tolerance.md
      - Checkpoints: operations/checkpoints.md
      - Checkpoint storage: operations/storage.md
      - Resuming and worker state: operations/resuming.md
      - Deployment: operations/deployment.md
      - Kubernetes: operations/kubernetes.md
      - Networking and RDMA: operations/networking.md
      - Security: operations/security.md
      - Monitoring: operations/monitoring.md
      - Sizing: operations/sizing.md
      - Divergence: operations/divergence.md
      - Runbook: operations/runbook.md
      - Troubleshooting: operations/troubleshooting.md
  - Experiments:
      - Sweeps: experiments/sweeps.md
      - Reports: experiments/reports.md
      - Simulator: experiments/simulator.md
      - Network emulation: experiments/network-emulation.md
      - Performance prediction: experiments/prediction.md
      - Replay: experiments/replay.md
  - Reference:
      - Python API: reference/python-api.md
      - Command line: reference/cli.md
      - Options: reference/options.md
      - Environment variables: reference/environment.md
      - Metrics: reference/metrics.md
      - Feature compatibility: reference/compatibility.md
      - File formats: reference/file-formats.md
  - Benchmarks:
      - Overview: benchmarks/index.md
      - Reproducing results: benchmarks/reproducing.md
      - Time to accuracy: benchmarks/time-to-accuracy.md
      - Training throughput: benchmarks/training.md
      - Compression: benchmarks/compression.md
      - DiLoCo and local SGD: benchmarks/local-steps.md
      - Reproduced papers: benchmarks/published.md
      - Transport and failover: benchmarks/processes.md
      - Unreliable hosts and links: benchmarks/unreliable-hosts.md
      - Embedding tables: benchmarks/tables.md
      - Memory: benchmarks/memory.md
      - Prediction accuracy: benchmarks/predictions.md
      - Simulator: benchmarks/simulator.md
      - Protocol overhead: benchmarks/core.md
      - Native kernels: benchmarks/kernels.md
  - Development:
      - Architecture: repository/ARCHITECTURE.md
      - Contributing: repository/CONTRIBUTING.md
      - Plugins: development/plugins.md
      - Protocol design: development/design-protocol.md
      - Recovery design: development/design-recovery.md
      - Communication design: development/design-communication.md
      - Framework design: development/design-frameworks.md
      - Launcher and simulator design: development/design-tooling.md
      - Changelog: repository/CHANGELOG.md
