site_name: LUC OS
site_dir: build/site
strict: true
hooks: [scripts/mkdocs_hooks.py]
not_in_nav: constraints/*.md
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: material
  font: false
  features: [navigation.footer, search.highlight]
plugins:
  - search:
      pipeline: [trimmer, stopWordFilter]  # the stemmer would hide exact matches
markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.superfences
