# Prometheus alert rules for Quire. docs/alerts.md says what to do for each.
groups:
  - name: quire
    rules:
      - alert: QuireNoMetrics
        # A job that had nodes within a week, and still has targets; or no node at all.
        expr: >-
          (group by (namespace, job) (last_over_time(quire_build_info[1w])) and on (namespace, job) up
          unless on (namespace, job) quire_build_info) or on () absent(quire_build_info)
        for: 5m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: 'No node of {{ or $labels.job "Quire" }} is being scraped.'
          runbook_url: docs/alerts.md#quirenometrics
      - alert: QuireNoLeader
        expr: max by (namespace, job) (quire_raft_has_leader) == 0
        for: 1m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: "{{ $labels.job }} has no leader, so writes fail."
          runbook_url: docs/alerts.md#quirenoleader
      - alert: QuireDegraded
        # Whatever makes `quire status` fail, so also the faults that have no rule of their own.
        expr: max by (namespace, job, kind) (quire_findings{level=~"degraded|down"}) > 0
        for: 5m
        labels: {severity: warning, owner: '{{ if eq $labels.kind "app" }}application{{ else }}infrastructure{{ end }}'}
        annotations:
          summary: "The status of {{ $labels.job }} has a fault of the kind {{ $labels.kind }}."
          runbook_url: docs/alerts.md#quiredegraded
      - alert: QuireDiskStalled
        expr: quire_disk_stalled == 1
        for: 1m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: "The disk of {{ $labels.instance }} is stalled."
          runbook_url: docs/alerts.md#quirediskstalled
      - alert: QuireDiskFull
        expr: quire_disk_full == 1
        for: 1m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          runbook_url: docs/alerts.md#quirediskfull
      - alert: QuireDiskFilling
        # Little is free, or less than half and the rest will be used within a day.
        expr: >-
          quire_disk_free_bytes < clamp_max(quire_disk_size_bytes / 10, 5 * 2^30)
          or quire_disk_free_bytes < quire_disk_size_bytes / 2 and predict_linear(quire_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "The disk of {{ $labels.instance }} is filling."
          runbook_url: docs/alerts.md#quirediskfilling
      - alert: QuireCertificateExpiring
        expr: (quire_http_certificate_expiry_timestamp_seconds > 0) - time() < 14 * 86400
        for: 1m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "The HTTPS certificate of {{ $labels.instance }} expires within two weeks."
          runbook_url: docs/alerts.md#quirecertificateexpiring
      - alert: QuireReplicaFenced
        expr: quire_db_fenced == 1
        for: 5m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: "{{ $labels.instance }} does not serve {{ $labels.db }}."
          runbook_url: docs/alerts.md#quirereplicafenced
      - alert: QuireArchiveFailing
        expr: max by (namespace, job) (quire_archive_failing) == 1
        for: 5m
        labels: {severity: critical, owner: infrastructure}
        annotations:
          summary: "The archive of {{ $labels.job }} lacks commits."
          runbook_url: docs/alerts.md#quirearchivefailing
      - alert: QuireArchiveGap
        expr: increase(quire_archive_gaps_total[1h]) > 0
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "The archive of {{ $labels.job }} has a new gap."
          runbook_url: docs/alerts.md#quirearchivegap
      - alert: QuireMemberDown
        expr: quire_raft_member_up == 0
        for: 5m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "Node {{ $labels.follower }} of {{ $labels.job }} is not responding."
          runbook_url: docs/alerts.md#quirememberdown
      - alert: QuireWitnessNotReady
        expr: quire_witness_ready == 0
        for: 5m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "{{ $labels.instance }} runs alone, or could not take over."
          runbook_url: docs/alerts.md#quirewitnessnotready
      - alert: QuireNodeRemoved
        expr: quire_removed == 1
        for: 5m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "{{ $labels.instance }} was removed from its cluster, and still runs."
          runbook_url: docs/alerts.md#quirenoderemoved
      - alert: QuireReplicationLag
        expr: quire_raft_replication_lag_seconds > 30 and quire_raft_member_up == 1
        for: 5m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "Node {{ $labels.follower }} of {{ $labels.job }} is more than 30 s behind."
          runbook_url: docs/alerts.md#quirereplicationlag
      - alert: QuireMembershipChangeStuck
        expr: max by (namespace, job) (quire_raft_membership_changing) == 1
        for: 5m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "A membership change of {{ $labels.job }} is unfinished."
          runbook_url: docs/alerts.md#quiremembershipchangestuck
      - alert: QuireFrequentElections
        expr: max by (namespace, job) (increase(quire_raft_term[15m])) > 5
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "{{ $labels.job }} keeps electing leaders."
          runbook_url: docs/alerts.md#quirefrequentelections
      - alert: QuireRepeatedRepairs
        expr: increase(quire_fences_total[1h]) > 2
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "{{ $labels.instance }} keeps repairing its replicas."
          runbook_url: docs/alerts.md#quirerepeatedrepairs
      - alert: QuireSlowFsync
        expr: histogram_quantile(0.99, rate(quire_raft_log_sync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "Syncs on {{ $labels.instance }} take more than 250 ms."
          runbook_url: docs/alerts.md#quireslowfsync
      - alert: QuireSlowCommits
        expr: histogram_quantile(0.99, rate(quire_commit_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: warning, owner: infrastructure}
        annotations:
          summary: "Commits on {{ $labels.instance }} take more than a second."
          runbook_url: docs/alerts.md#quireslowcommits
      - alert: QuireWritersBlocked
        expr: min_over_time(quire_db_waiting_writers[2m]) > 0 and changes(quire_db_index[2m]) == 0
        for: 1m
        labels: {severity: critical, owner: application}
        annotations:
          summary: "An open transaction blocks all writers of {{ $labels.db }}."
          runbook_url: docs/alerts.md#quirewritersblocked
      - alert: QuireAppDown
        expr: max by (namespace, job, app) (quire_app_running) == 0
        for: 1m
        labels: {severity: critical, owner: application}
        annotations:
          summary: "{{ $labels.app }} works on no node."
          runbook_url: docs/alerts.md#quireappdown
      - alert: QuireAppDegraded
        expr: max by (namespace, job, app) (quire_app_degraded) > 0
        for: 1m
        labels: {severity: warning, owner: application}
        annotations:
          summary: "{{ $labels.app }} has a fault."
          runbook_url: docs/alerts.md#quireappdegraded
      - alert: QuireAppNoStandby
        expr: max by (namespace, job, app) (quire_app_ready_standbys) == 0
        for: 10m
        labels: {severity: warning, owner: application}
        annotations:
          summary: "No node can take {{ $labels.app }} over."
          runbook_url: docs/alerts.md#quireappnostandby
      - alert: QuireAppInstanceMissing
        expr: max by (namespace, job, app) (quire_app_stopped) > 0
        for: 10m
        labels: {severity: warning, owner: application}
        annotations:
          summary: "{{ $labels.app }} is stopped on some nodes."
          runbook_url: docs/alerts.md#quireappinstancemissing
      - alert: QuireJobFailed
        expr: max by (namespace, job, name) (quire_job_consecutive_failures) > 0
        labels: {severity: warning, owner: application}
        annotations:
          summary: "The last run of {{ $labels.name }} has failed."
          runbook_url: docs/alerts.md#quirejobfailed
      - alert: QuireAppStopped
        expr: quire_db_lagging == 1
        for: 1m
        labels: {severity: warning, owner: application}
        annotations:
          summary: "A stopped app keeps {{ $labels.db }} on {{ $labels.instance }} stale."
          runbook_url: docs/alerts.md#quireappstopped
      - alert: QuireFileKeptAside
        expr: quire_db_kept_files > 0
        for: 5m
        labels: {severity: warning, owner: application}
        annotations:
          summary: "{{ $labels.instance }} has kept a different copy of {{ $labels.db }}."
          runbook_url: docs/alerts.md#quirefilekeptaside
