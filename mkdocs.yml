# `make docs` builds the site. Pages that are not in docs/ are made by docs/tools/mkdocs_hooks.py.
site_name: p2pftl
site_description: Decentralised federated transfer learning between digital twins of CT scanners
copyright: Apache-2.0. Not a medical device; results on synthetic CT say nothing about patients.
strict: true
use_directory_urls: false  # so that the pages open from a folder, without a server
hooks: [docs/tools/mkdocs_hooks.py]
exclude_docs: |
  /tools/
extra_css: [site.css]

validation:
  nav: {omitted_files: info, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}
not_in_nav: /repository/

theme:
  name: material
  font: false  # web fonts would come from the internet
  features: [navigation.tabs, navigation.footer, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions:
  - md_in_html
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            members_order: source
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - Home: index.md
      - how-to/install.md
      - tutorials/first-network.md
      - tutorials/own-images.md
      - concepts/overview.md
  - Guides:
      - Prepare data:
          - how-to/data.md
          - how-to/folders.md
          - how-to/splits.md
          - how-to/whole-studies.md
          - how-to/columns.md
          - how-to/lidc.md
          - how-to/radiographs.md
      - Simulate:
          - how-to/pretrained.md
          - how-to/networks.md
          - how-to/peers.md
          - how-to/runs.md
          - how-to/segment.md
          - how-to/detect.md
          - how-to/attacks.md
          - how-to/privacy.md
          - how-to/cluster.md
      - Use the results:
          - how-to/evaluate.md
          - how-to/compare.md
          - how-to/predict.md
          - how-to/joining.md
      - Model a scanner:
          - concepts/scanner-twin.md
          - how-to/monitor-scanner.md
          - how-to/match-scanner.md
          - how-to/rescan.md
      - Program:
          - how-to/python.md
          - how-to/own-project.md
          - how-to/flower.md
          - how-to/extend.md
          - how-to/algorithm.md
  - Results:
      - results/index.md
      - results/faults.md
      - results/quickstart.md
      - results/scanner-twins.md
      - results/kernels.md
      - results/radiographs.md
      - results/detection.md
      - results/segmentation.md
      - results/universal.md
      - results/two-stage.md
      - results/defences.md
      - results/privacy.md
      - results/rescan.md
      - results/joining.md
      - results/unlike.md
      - results/forgers.md
      - performance.md
  - Hospital (experimental):
      - concepts/live.md
      - tutorials/three-hospitals.md
      - Set up:
          - how-to/node.md
          - how-to/backup.md
          - how-to/pacs.md
      - Operate:
          - how-to/daily-operation.md
          - how-to/pull.md
          - how-to/experiments.md
          - how-to/publish.md
      - security.md
  - Reference:
      - reference/glossary.md
      - reference/commands.md
      - reference/scenario-keys.md
      - reference/methods.md
      - reference/data.md
      - reference/networks.md
      - reference/scores.md
      - reference/model-files.md
      - reference/run-folder.md
      - reference/formats.md
      - reference/api.md
      - reference/policies.md
      - reference/model-card.md
      - reference/errors.md
      - reference/error-messages.md
      - Concepts:
          - concepts/scenarios.md
          - concepts/methods.md
          - concepts/architecture.md
          - concepts/secure-sum.md
      - Project:
          - contributing.md
          - changelog.md
