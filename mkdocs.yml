site_name: LUC OS
site_dir: build/site
strict: true
hooks: [scripts/mkdocs_hooks.py]
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn
theme:
  name: readthedocs
  highlightjs: false  # it would load from a CDN
  sticky_navigation: false  # it would scroll the search box away
extra_css: [site.css]
markdown_extensions:
  - toc:
      permalink: true
  - pymdownx.superfences
