site_name: offbeat
site_description: Train PyTorch models without lockstep
docs_dir: docs
hooks: [docs/site.py]
exclude_docs: |
  *.py
  __pycache__/
strict: true
use_directory_urls: false # so that the built folder can be read from the disk too
theme:
  name: material
  font: false # the reader's own fonts: nothing is loaded from elsewhere
  icon:
    logo: material/waveform
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      accent: deep orange
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      accent: deep orange
      toggle: { icon: material/weather-sunny, name: Light }
  features: [navigation.tabs, navigation.indexes, navigation.top, navigation.footer, content.code.copy, toc.follow, search.suggest]
extra_css: [assets/extra.css]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: google
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: false
markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight: { anchor_linenums: true }
  - pymdownx.superfences
  - pymdownx.details
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
# docs/site.py adds the pages that are made when the site is built (methods, API, examples, and those from the files beside this one) and
# puts every other page of a folder, such as a new recipe, after those that are named here.
nav:
  - Home: index.md
  - Train:
      - Get started: [tutorial.md, two-pcs.md, guide/shared-steps.md, guide/whole-steps.md, glossary.md]
      - Run: [guide/launch.md, clusters.md, gpus.md, guide/resources.md, guide/environment.md]
      - Monitor: [watching.md, guide/faults.md, guide/watchdog.md, troubleshooting.md]
      - Upgrade: [changelog.md, compatibility.md, security.md]
  - Study: [choose.md, guide/simulate.md, guide/compare.md, guide/run-files.md, guide/own-method.md, predict.md]
  - Papers: [papers/dana.md, papers/gap-aware.md, papers/gem.md, papers/slowmo.md, papers/jin.md]
  - Methods: [methods/index.md]
  - Recipes:
      - recipes/index.md
      - recipes/evaluate.md
      - recipes/counters.md
      - recipes/checkpoint.md
      - recipes/schedulers.md
      - recipes/gradients.md
      - recipes/optimizers.md
      - recipes/gan.md
      - recipes/get-batch.md
      - recipes/batch-norm.md
      - recipes/seeds.md
      - recipes/slow-links.md
      - recipes/internet.md
      - recipes/groups.md
      - recipes/finetune.md
      - recipes/huggingface.md
      - recipes/accelerate.md
      - recipes/programs.md
      - recipes/lightning.md
      - recipes/ddp.md
      - recipes/processes.md
  - API: [api/index.md]
  - Results: [evidence.md, performance.md]
  - Contribute: [contributing.md, design.md, protocol.md, testing.md]
