# The documentation site. `make docs` builds it into build/site; tests/support/site.py adds the top-level and API pages.
site_name: BookKeeper in Python
site_description: A replicated, durable, append-only ledger store, with Apache BookKeeper's protocol and formats
site_dir: build/site
docs_dir: docs
use_directory_urls: false # so that the site can be read from the disk, too
strict: true

theme:
  name: material
  font: false # nothing is loaded from other hosts
  features: [navigation.indexes, navigation.top, toc.follow, content.code.copy]

hooks: [tests/support/site.py]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_style: null # docstrings are Markdown
            filters:
              - "!^_"
              # Members for the project's own use, which keep their released names.
              - "!^(append_bodies|context|core)$"
            heading_level: 2
            inherited_members: true
            members_order: source
            merge_init_into_class: false
            separate_signature: true
            show_bases: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true

markdown_extensions:
  - tables
  - sane_lists
  - attr_list
  - md_in_html
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.superfences

validation: # each of these is an error, for `strict`
  nav: {omitted_files: warn, not_found: warn, absolute_links: warn}
  links: {not_found: warn, anchors: warn, absolute_links: warn, unrecognized_links: warn}

nav:
  - Overview: README.md
  - docs/contents.md
  - Start:
      - docs/start/tutorial.md
      - docs/start/cluster.md
      - docs/start/practice-cluster.md
      - docs/start/secure-tutorial.md
  - Concepts:
      - docs/concepts/logs.md
      - docs/concepts/architecture.md
      - docs/concepts/ownership.md
      - docs/concepts/broker.md
      - docs/concepts/retention.md
      - docs/concepts/nodes.md
      - docs/concepts/security.md
      - docs/concepts/backups.md
      - docs/concepts/guarantees.md
      - docs/concepts/glossary.md
  - Build applications:
      - docs/develop/web-service.md
      - docs/develop/transactions.md
      - docs/develop/single-writer.md
      - docs/develop/state-machine.md
      - docs/develop/streams.md
      - docs/develop/keys-and-rows.md
      - docs/develop/topics-from-python.md
      - docs/develop/ledgers.md
      - docs/develop/testing.md
      - docs/develop/administration.md
  - Build pipelines with Spark:
      - docs/pipelines/tables.md
      - docs/pipelines/aggregation.md
      - docs/pipelines/table-aggregation.md
      - docs/pipelines/postgres.md
      - docs/pipelines/table-readers.md
      - docs/pipelines/table-privacy.md
      - docs/pipelines/table-rebuild.md
      - docs/pipelines/spark.md
      - docs/pipelines/streaming.md
      - docs/pipelines/spark-cluster.md
      - docs/pipelines/spark-platforms.md
      - docs/pipelines/ingest.md
      - docs/pipelines/offload.md
      - docs/pipelines/export.md
  - Operate a cluster:
      - docs/operate/connect-clients.md
      - docs/operate/read-access.md
      - docs/operate/read-only-jobs.md
      - docs/operate/revoke-profile.md
      - docs/operate/topics.md
      - docs/operate/retention.md
      - docs/operate/object-storage.md
      - docs/operate/disable-tiering.md
      - docs/operate/erase.md
      - docs/operate/quotas.md
      - docs/operate/monitoring.md
      - docs/operate/console.md
      - docs/operate/settings.md
      - docs/operate/restart.md
      - docs/operate/add-machine.md
      - docs/operate/remove-machine.md
      - docs/operate/move-machines.md
      - docs/operate/add-disk.md
      - docs/operate/replace-ca.md
      - docs/operate/scrub.md
      - docs/operate/group-protocol.md
      - docs/operate/from-kafka.md
      - docs/operate/standby.md
  - Recover from failures:
      - docs/recover/troubleshooting.md
      - docs/recover/machine.md
      - docs/recover/disk.md
      - docs/recover/lost-majority.md
      - docs/recover/site.md
      - docs/recover/full-disks.md
      - docs/recover/bucket.md
      - docs/recover/slow-bookie.md
      - docs/recover/lost-entries.md
      - docs/recover/damaged-files.md
      - docs/recover/ledger-metadata.md
      - docs/upgrade/shadowed-topics.md
  - Upgrade:
      - docs/upgrade/upgrading.md
      - docs/upgrade/returning.md
      - docs/upgrade/from-earlier.md
      - docs/upgrade/operating-system.md
      - CHANGELOG.md
  - Containers:
      - docs/deployments/containers.md
      - docs/deployments/compose.md
      - docs/deployments/compose-change.md
      - docs/deployments/compose-recover.md
      - docs/deployments/helm.md
      - docs/deployments/helm-upgrade.md
      - docs/deployments/helm-resize.md
      - docs/deployments/helm-recover.md
  - Other deployments:
      - docs/deployments/one-machine.md
      - docs/deployments/systemd.md
      - docs/deployments/kubernetes.md
      - docs/deployments/kubernetes-resize.md
      - docs/deployments/kubernetes-restore.md
      - docs/deployments/etcd.md
      - docs/deployments/plain-bookies.md
      - docs/deployments/change-bookies.md
      - docs/deployments/change-address.md
      - docs/deployments/replace-hardware.md
      - docs/deployments/restore.md
      - docs/deployments/move-store.md
      - docs/deployments/move-to-join-files.md
      - docs/deployments/tls.md
      - docs/deployments/sasl.md
      - docs/deployments/zookeeper.md
      - docs/deployments/rotate-credentials.md
      - docs/deployments/secure-broker.md
      - docs/deployments/from-java.md
      - docs/deployments/back-to-java.md
  - Reference:
      - API:
          - The client: api/client.md
          - Ledgers: api/ledgers.md
          - Streams: api/streams.md
          - Administration: api/admin.md
          - Blocking API: api/sync.md
          - Topics and brokers: api/topics.md
          - Testing: api/testing.md
          - Apache Spark: api/spark.md
          - Types and configuration: api/types.md
          - Errors: api/errors.md
      - docs/commands.md
      - docs/settings.md
      - docs/spark-options.md
      - docs/reference/streams.md
      - docs/reference/client.md
      - docs/reference/topics.md
      - docs/reference/kafka-differences.md
      - docs/reference/acls.md
      - docs/reference/table-job.md
      - docs/reference/spark.md
      - docs/reference/spark-jobs.md
      - docs/reference/ingest.md
      - docs/reference/node.md
      - docs/reference/configuration.md
      - docs/reference/metrics.md
      - docs/reference/http.md
      - docs/reference/restore.md
      - docs/reference/placement.md
      - docs/reference/storage.md
      - docs/reference/sizing.md
      - docs/reference/limits.md
      - docs/reference/compatibility.md
      - docs/interop-results.md
  - Performance:
      - docs/performance.md
      - docs/performance/ledgers.md
      - docs/performance/broker.md
      - docs/performance/nodes.md
      - docs/performance/tiering.md
      - docs/performance/sites.md
      - docs/performance/tables.md
      - docs/performance/size.md
      - docs/performance/methods.md
  - Development:
      - CONTRIBUTING.md
      - docs/testing.md
      - docs/terms.md
  - Specification:
      - docs/spec/README.md
      - docs/spec/design.md
      - docs/spec/wire-protocol.md
      - docs/spec/metadata.md
      - docs/spec/client.md
      - docs/spec/bookie-server.md
      - docs/spec/cluster.md
      - docs/spec/bookie-storage.md
      - docs/spec/autorecovery-admin.md
      - docs/spec/streams.md
      - docs/spec/broker.md
      - docs/spec/tiering.md
      - docs/spec/sites.md
      - docs/spec/kafka-differences.md
      - docs/spec/safety.md
