# The documentation site: `scripts/site` builds it, `scripts/site serve` shows it.
site_name: Pistage
site_description: Self-hosted CI/CD and workflow scheduling in one program
site_dir: build/site
use_directory_urls: false # so that it also works from a disk
hooks: [scripts/reference/site.py]

theme:
  name: material
  custom_dir: scripts/reference/theme
  logo: project/pistage/console/icon.svg
  favicon: project/pistage/console/icon.svg
  font: false # nothing is loaded from another host
  features: [content.code.copy, navigation.sections, navigation.tabs, navigation.footer, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: black}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: black}

plugins:
  # The search matches each word of a query as a prefix, and does not apply `pipeline` to it: with the stemmer, "dependencies"
  # finds nothing, and with the stop word filter, "in" still finds "Install". The separator applies to queries too, so it drops
  # punctuation, filler words and the "s" of plurals (not of "https"). What it leaves must not match it again in lowercase,
  # or the opened page highlights spaces instead of words.
  - search:
      pipeline: []
      fields: {title: {boost: 50}}
      separator: "[\\s\\-,:;()\\[\\]{}\"$/?!=]+|\\.\\B|\\B\\.\
        |\\b(?:[Aa](?:n|nd|re|s|t)?|[Bb][ey]|[Cc]an|[Dd]o|[Ff]or|[Hh]ow|[Ii][nst]?|[Mm]y|[Nn]ot?|[Oo](?:f|n|r|ut)|[Tt](?:he|o)|[Uu]p|[Ww]ith)\\b\
        |(?<=[A-Za-z]{3})(?<![Ss])(?<![Tt][Pp])[Ss]\\b"

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

not_in_nav: |
  /internals/decisions/0*.md
  /project/

nav:
  - Getting started:
      - index.md
      - start/installation.md
      - start/windows.md
      - start/tutorial.md
      - start/tutorial-actions.md
      - start/python.md
      - start/node.md
      - start/go.md
      - start/java.md
      - start/team-cluster.md
      - guides/migration.md
      - guides/migration-by-hand.md
  - Guides:
      - Write pipelines:
          - guides/pipelines.md
          - guides/parameters.md
          - guides/control-flow.md
          - guides/matrix.md
          - guides/services.md
          - guides/images.md
          - guides/registries.md
          - guides/calls.md
          - guides/data-pipelines.md
          - guides/actions.md
          - guides/scripts.md
          - guides/artifacts.md
          - guides/caching.md
          - guides/tools.md
          - guides/result-reuse.md
          - guides/test-reports.md
          - guides/problems.md
          - guides/summaries.md
          - guides/test-splitting.md
          - guides/secrets.md
          - guides/identity-tokens.md
          - guides/provider-tokens.md
      - Start runs:
          - guides/repositories.md
          - guides/manual-runs.md
          - guides/git-providers.md
          - guides/pull-request-comments.md
          - guides/checkout.md
          - guides/local-runs.md
          - guides/remote-runs.md
          - guides/triggers.md
          - guides/schedules.md
          - guides/backfills.md
          - guides/webhooks.md
      - Follow runs:
          - guides/console.md
          - guides/notifications.md
          - guides/approvals.md
          - guides/deployments.md
          - guides/previews.md
          - guides/debugging.md
          - guides/statistics.md
          - guides/task-timing.md
  - Operations:
      - Deploy:
          - operations/deployment.md
          - operations/high-availability.md
          - operations/tls.md
          - operations/proxies.md
          - operations/agents.md
          - operations/autoscaling.md
          - operations/kubernetes.md
          - operations/helm.md
          - operations/rootless.md
      - Access:
          - operations/users.md
          - operations/sso.md
          - operations/projects.md
          - operations/cluster-key.md
          - operations/audit-log.md
      - Maintain:
          - operations/sizing.md
          - operations/monitoring.md
          - operations/expiry.md
          - operations/tracing.md
          - operations/backup.md
          - operations/retention.md
          - operations/upgrading.md
          - operations/upgrading-older.md
          - operations/troubleshooting.md
  - Concepts:
      - concepts/checks.md
      - concepts/path-filters.md
      - concepts/scheduling.md
      - concepts/security.md
      - concepts/untrusted-runs.md
      - concepts/threat-model.md
  - Reference:
      - reference/pipeline-keys.md
      - reference/pipeline-syntax.md
      - reference/actions.md
      - reference/cli.md
      - reference/exit-codes.md
      - reference/api.md
      - reference/configuration.md
      - reference/roles.md
      - reference/limits.md
      - reference/metrics.md
      - reference/monitoring.md
      - reference/support.md
      - reference/upgrade-compatibility.md
      - reference/benchmarks.md
      - reference/agents.md
      - reference/approvals.md
      - reference/backfills.md
      - reference/backups.md
      - reference/caching.md
      - reference/checkout.md
      - reference/console.md
      - reference/debugging.md
      - reference/images.md
      - reference/import.md
      - reference/kubernetes.md
      - reference/local-runs.md
      - reference/notifications.md
      - reference/oci.md
      - reference/path-filters.md
      - reference/pipelines.md
      - reference/remote-runs.md
      - reference/repositories.md
      - reference/result-reuse.md
      - reference/secrets.md
      - reference/services.md
      - reference/environments.md
      - reference/waits.md
      - reference/reasons.md
      - reference/remedies.md
      - reference/glossary.md
      - Changelog: project/CHANGELOG.md
  - Internals:
      - internals/architecture.md
      - internals/decisions/README.md
      - internals/performance.md
      - Contributing: project/CONTRIBUTING.md
