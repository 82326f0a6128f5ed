# Every hook is local and takes its tool from PyPI with the version that constraints.txt pins, but mypy, which needs what `make install` installs.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff check
        language: python
        additional_dependencies: [ruff==0.17.8]
        entry: ruff check --force-exclude --fix
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        language: python
        additional_dependencies: [ruff==0.17.8]
        entry: ruff format --force-exclude
        types_or: [python, pyi]
      - id: mypy
        name: mypy
        language: system
        entry: .venv/bin/mypy
        pass_filenames: false
        files: ^(src/|pyproject.toml$)
      - id: end-of-file-fixer
        name: files end with one newline
        language: python
        additional_dependencies: [pre-commit-hooks==6.0.0]
        entry: end-of-file-fixer
        types: [text]
        exclude: \.svg$
      - id: trailing-whitespace
        name: no white space at the end of a line
        language: python
        additional_dependencies: [pre-commit-hooks==6.0.0]
        entry: trailing-whitespace-fixer
        types: [text]
        exclude: \.svg$
      - id: check-merge-conflict
        name: no merge conflicts
        language: python
        additional_dependencies: [pre-commit-hooks==6.0.0]
        entry: check-merge-conflict
        types: [text]
      - id: check-yaml
        name: YAML is YAML
        language: python
        additional_dependencies: [pre-commit-hooks==6.0.0]
        entry: check-yaml --unsafe
        types: [yaml]
      - id: check-added-large-files
        name: no large files
        language: python
        additional_dependencies: [pre-commit-hooks==6.0.0]
        entry: check-added-large-files
        stages: [pre-commit]
