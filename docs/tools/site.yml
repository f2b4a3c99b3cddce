# Zensical's configuration for `make site`. site.py adds the navigation, and puts the result beside the pages.
site_name: Rollforward
site_description: Run PySpark Structured Streaming and SQL jobs on Kafka
site_url: !ENV [SITE_URL, null]
docs_dir: markdown
site_dir: html

# No repo_url, and no fonts: with them, the theme would call other hosts.
theme:
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css:
  - site.css

plugins:
  - search:
      # Also split at every dot, so that `withWatermark` is found in code.
      separator: '[\s\-_.,:;=!()\[\]"`/]+'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }

# With --strict, these fail the build.
validation:
  invalid_links: true
  invalid_link_anchors: true
