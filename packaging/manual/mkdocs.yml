# Configures `make manual`. hooks.py adds the navigation, and checks the links.
site_name: Forebay manual
docs_dir: ../doc
site_dir: ../../dist/manual
strict: true
use_directory_urls: false # so that the pages can be opened as files
hooks: [hooks.py]
theme:
  name: material
  font: false # fonts would come from Google
  favicon: images/logo.svg
  features: [navigation.sections]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}} # GitHub's anchors
