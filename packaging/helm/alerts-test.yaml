# For `promtool test rules`: each alert fires for its fault, and for no other series in its test.
rule_files: [quire/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quire_build_info{job="quire",instance="a"}', values: 1 1 stale}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireNoMetrics}
      - eval_time: 15m
        alertname: QuireNoMetrics
        exp_alerts:
          - exp_labels: {severity: critical, owner: infrastructure}
            exp_annotations:
              summary: No node of Quire is being scraped.
              runbook_url: docs/alerts.md#quirenometrics
  # One cluster's metrics don't hide the loss of another.
  - interval: 1m
    input_series:
      - {series: 'up{job="quire",instance="a"}', values: 1x4 0x25}
      - {series: 'quire_build_info{job="quire",instance="a"}', values: 1x4 stale}
      - {series: 'up{job="degraded",instance="b"}', values: 1x30}
      - {series: 'quire_build_info{job="degraded",instance="b"}', values: 1x30}
      - {series: 'up{job="degraded",instance="c"}', values: 1x4 0x25}
      - {series: 'quire_build_info{job="degraded",instance="c"}', values: 1x4 stale}
      - {series: 'up{job="retired",instance="d"}', values: 1x4 stale}
      - {series: 'quire_build_info{job="retired",instance="d"}', values: 1x4 stale}
      - {series: 'up{job="unrelated",instance="e"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuireNoMetrics}
      - eval_time: 15m
        alertname: QuireNoMetrics
        exp_alerts:
          - exp_labels: {job: quire, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: No node of quire is being scraped.
              runbook_url: docs/alerts.md#quirenometrics
  - interval: 1m
    input_series:
      - {series: 'quire_raft_has_leader{job="quire",instance="a"}', values: 0x30}
      - {series: 'quire_raft_has_leader{job="other",instance="b"}', values: 0x30}
      - {series: 'quire_raft_has_leader{job="other",instance="c"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireNoLeader}
      - eval_time: 15m
        alertname: QuireNoLeader
        exp_alerts:
          - exp_labels: {job: quire, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: quire has no leader, so writes fail.
              runbook_url: docs/alerts.md#quirenoleader
  - interval: 1m
    input_series:
      - {series: 'quire_disk_stalled{job="quire",instance="a"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireDiskStalled}
      - eval_time: 15m
        alertname: QuireDiskStalled
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: The disk of a is stalled.
              runbook_url: docs/alerts.md#quirediskstalled
  - interval: 1m
    input_series:
      - {series: 'quire_disk_full{job="quire",instance="a"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireDiskFull}
      - eval_time: 15m
        alertname: QuireDiskFull
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: The disk of a is full.
              runbook_url: docs/alerts.md#quirediskfull
  - interval: 1m
    input_series:
      - {series: 'quire_db_fenced{job="quire",instance="a",db="app"}', values: 1x30}
      - {series: 'quire_db_fenced{job="quire",instance="a",db="repaired"}', values: 0x12 1x2 0x15}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireReplicaFenced}
      - eval_time: 15m
        alertname: QuireReplicaFenced
        exp_alerts:
          - exp_labels: {job: quire, instance: a, db: app, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: a does not serve app.
              runbook_url: docs/alerts.md#quirereplicafenced
  - interval: 1m
    input_series:
      - {series: 'quire_archive_failing{job="quire",instance="a"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireArchiveFailing}
      - eval_time: 15m
        alertname: QuireArchiveFailing
        exp_alerts:
          - exp_labels: {job: quire, severity: critical, owner: infrastructure}
            exp_annotations:
              summary: The archive of quire lacks commits.
              runbook_url: docs/alerts.md#quirearchivefailing
  - interval: 1m
    input_series:
      - {series: 'quire_archive_gaps_total{job="quire",instance="a"}', values: 0x5 1x25}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireArchiveGap}
      - eval_time: 15m
        alertname: QuireArchiveGap
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The archive of quire has a new gap.
              runbook_url: docs/alerts.md#quirearchivegap
  - interval: 1m
    input_series:
      - {series: 'quire_raft_member_up{job="quire",instance="a",follower="2"}', values: 0x30}
      - {series: 'quire_raft_member_up{job="quire",instance="a",follower="3"}', values: 1x12 0x2 1x15}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireMemberDown}
      - eval_time: 15m
        alertname: QuireMemberDown
        exp_alerts:
          - exp_labels: {job: quire, instance: a, follower: "2", severity: warning, owner: infrastructure}
            exp_annotations:
              summary: Node 2 of quire is not responding.
              runbook_url: docs/alerts.md#quirememberdown
  - interval: 1m
    input_series:
      - {series: 'quire_witness_ready{job="quire",instance="a"}', values: 0x10}
      - {series: 'quire_witness_ready{job="quire",instance="b"}', values: 1x4 0 0 1x3}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuireWitnessNotReady}
      - eval_time: 6m
        alertname: QuireWitnessNotReady
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: a runs alone, or could not take over.
              runbook_url: docs/alerts.md#quirewitnessnotready
  - interval: 1m
    input_series:
      - {series: 'quire_raft_replication_lag_seconds{job="quire",instance="a",follower="2"}', values: 60x30}
      - {series: 'quire_raft_replication_lag_seconds{job="quire",instance="a",follower="3"}', values: 60x30}
      - {series: 'quire_raft_member_up{job="quire",instance="a",follower="2"}', values: 1x30}
      - {series: 'quire_raft_member_up{job="quire",instance="a",follower="3"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireReplicationLag}
      - eval_time: 15m
        alertname: QuireReplicationLag
        exp_alerts:
          - exp_labels: {job: quire, instance: a, follower: "2", severity: warning, owner: infrastructure}
            exp_annotations:
              summary: Node 2 of quire is more than 30 s behind.
              runbook_url: docs/alerts.md#quirereplicationlag
  - interval: 1m
    input_series:
      - {series: 'quire_raft_membership_changing{job="quire",instance="a"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireMembershipChangeStuck}
      - eval_time: 15m
        alertname: QuireMembershipChangeStuck
        exp_alerts:
          - exp_labels: {job: quire, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: A membership change of quire is unfinished.
              runbook_url: docs/alerts.md#quiremembershipchangestuck
  - interval: 1m
    input_series:
      - {series: 'quire_raft_term{job="quire",instance="a"}', values: 1+1x30}
      - {series: 'quire_raft_term{job="other",instance="b"}', values: 7x10 9x20}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireFrequentElections}
      - eval_time: 15m
        alertname: QuireFrequentElections
        exp_alerts:
          - exp_labels: {job: quire, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: quire keeps electing leaders.
              runbook_url: docs/alerts.md#quirefrequentelections
  - interval: 1m
    input_series:
      - {series: 'quire_fences_total{job="quire",instance="a"}', values: 0+1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireRepeatedRepairs}
      - eval_time: 15m
        alertname: QuireRepeatedRepairs
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: a keeps repairing its replicas.
              runbook_url: docs/alerts.md#quirerepeatedrepairs
  - interval: 1m
    input_series:
      - {series: 'quire_raft_log_sync_seconds_bucket{job="quire",instance="a",le="0.25"}', values: 0+0x30}
      - {series: 'quire_raft_log_sync_seconds_bucket{job="quire",instance="a",le="5"}', values: 0+60x30}
      - {series: 'quire_raft_log_sync_seconds_bucket{job="quire",instance="a",le="+Inf"}', values: 0+60x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireSlowFsync}
      - eval_time: 15m
        alertname: QuireSlowFsync
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: Syncs on a take more than 250 ms.
              runbook_url: docs/alerts.md#quireslowfsync
  - interval: 1m
    input_series:
      - {series: 'quire_commit_seconds_bucket{job="quire",instance="a",le="1"}', values: 0+0x30}
      - {series: 'quire_commit_seconds_bucket{job="quire",instance="a",le="5"}', values: 0+60x30}
      - {series: 'quire_commit_seconds_bucket{job="quire",instance="a",le="+Inf"}', values: 0+60x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireSlowCommits}
      - eval_time: 15m
        alertname: QuireSlowCommits
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: Commits on a take more than a second.
              runbook_url: docs/alerts.md#quireslowcommits
  - interval: 1m
    input_series:
      - {series: 'quire_db_waiting_writers{job="quire",instance="a",db="app"}', values: 3x30}
      - {series: 'quire_db_waiting_writers{job="quire",instance="a",db="busy"}', values: 3x30}
      - {series: 'quire_db_index{job="quire",instance="a",db="app"}', values: 9x30}
      - {series: 'quire_db_index{job="quire",instance="a",db="busy"}', values: 9+100x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireWritersBlocked}
      - eval_time: 15m
        alertname: QuireWritersBlocked
        exp_alerts:
          - exp_labels: {job: quire, instance: a, db: app, severity: critical, owner: application}
            exp_annotations:
              summary: An open transaction blocks all writers of app.
              runbook_url: docs/alerts.md#quirewritersblocked
  - interval: 1m
    input_series:
      - {series: 'quire_db_lagging{job="quire",instance="a",db="app"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireAppStopped}
      - eval_time: 15m
        alertname: QuireAppStopped
        exp_alerts:
          - exp_labels: {job: quire, instance: a, db: app, severity: warning, owner: application}
            exp_annotations:
              summary: A stopped app keeps app on a stale.
              runbook_url: docs/alerts.md#quireappstopped
  - interval: 1m
    input_series:
      - {series: 'quire_db_kept_files{job="quire",instance="a",db="app"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireFileKeptAside}
      - eval_time: 15m
        alertname: QuireFileKeptAside
        exp_alerts:
          - exp_labels: {job: quire, instance: a, db: app, severity: warning, owner: application}
            exp_annotations:
              summary: a has kept a different copy of app.
              runbook_url: docs/alerts.md#quirefilekeptaside
  - interval: 1m
    input_series:
      - {series: 'quire_removed{job="quire",instance="a"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireNodeRemoved}
      - eval_time: 15m
        alertname: QuireNodeRemoved
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: a was removed from its cluster, and still runs.
              runbook_url: docs/alerts.md#quirenoderemoved
  - interval: 1m
    input_series:
      - {series: 'quire_app_running{job="quire",instance="a",app="shop"}', values: 0x30}
      - {series: 'quire_app_running{job="quire",instance="a",app="blog"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireAppDown}
      - eval_time: 15m
        alertname: QuireAppDown
        exp_alerts:
          - exp_labels: {job: quire, app: shop, severity: critical, owner: application}
            exp_annotations:
              summary: shop works on no node.
              runbook_url: docs/alerts.md#quireappdown
  - interval: 1m
    input_series:
      - {series: 'quire_app_degraded{job="quire",instance="a",app="shop"}', values: 1x30}
      - {series: 'quire_app_degraded{job="quire",instance="a",app="blog"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireAppDegraded}
      - eval_time: 15m
        alertname: QuireAppDegraded
        exp_alerts:
          - exp_labels: {job: quire, app: shop, severity: warning, owner: application}
            exp_annotations:
              summary: shop has a fault.
              runbook_url: docs/alerts.md#quireappdegraded
  - interval: 1m
    input_series:
      - {series: 'quire_app_ready_standbys{job="quire",instance="a",app="shop"}', values: 0x30}
      - {series: 'quire_app_ready_standbys{job="quire",instance="a",app="blog"}', values: 1x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireAppNoStandby}
      - eval_time: 15m
        alertname: QuireAppNoStandby
        exp_alerts:
          - exp_labels: {job: quire, app: shop, severity: warning, owner: application}
            exp_annotations:
              summary: No node can take shop over.
              runbook_url: docs/alerts.md#quireappnostandby
  - interval: 1m
    input_series:
      - {series: 'quire_app_stopped{job="quire",instance="a",app="shop"}', values: 1x30}
      - {series: 'quire_app_stopped{job="quire",instance="a",app="blog"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireAppInstanceMissing}
      - eval_time: 15m
        alertname: QuireAppInstanceMissing
        exp_alerts:
          - exp_labels: {job: quire, app: shop, severity: warning, owner: application}
            exp_annotations:
              summary: shop is stopped on some nodes.
              runbook_url: docs/alerts.md#quireappinstancemissing
  # Low, shrinking fast, a large disk with a small share free, and one that shrinks but is mostly free.
  - interval: 1m
    input_series:
      - {series: 'quire_disk_free_bytes{job="quire",instance="a"}', values: 12000000x60}
      - {series: 'quire_disk_size_bytes{job="quire",instance="a"}', values: 1500000000x60}
      - {series: 'quire_disk_free_bytes{job="quire",instance="b"}', values: 700000000-1000000x60}
      - {series: 'quire_disk_size_bytes{job="quire",instance="b"}', values: 1500000000x60}
      - {series: 'quire_disk_free_bytes{job="quire",instance="c"}', values: 50000000000x60}
      - {series: 'quire_disk_size_bytes{job="quire",instance="c"}', values: 1000000000000x60}
      - {series: 'quire_disk_free_bytes{job="quire",instance="d"}', values: 1400000000-1000000x60}
      - {series: 'quire_disk_size_bytes{job="quire",instance="d"}', values: 1500000000x60}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireDiskFilling}
      - eval_time: 45m
        alertname: QuireDiskFilling
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The disk of a is filling.
              runbook_url: docs/alerts.md#quirediskfilling
          - exp_labels: {job: quire, instance: b, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The disk of b is filling.
              runbook_url: docs/alerts.md#quirediskfilling
  # Valid for 13 days, for 15 days, and without HTTPS.
  - interval: 1m
    input_series:
      - {series: 'quire_http_certificate_expiry_timestamp_seconds{job="quire",instance="a"}', values: 1123200x30}
      - {series: 'quire_http_certificate_expiry_timestamp_seconds{job="quire",instance="b"}', values: 1296000x30}
      - {series: 'quire_http_certificate_expiry_timestamp_seconds{job="quire",instance="c"}', values: 0x30}
    alert_rule_test:
      - eval_time: 15m
        alertname: QuireCertificateExpiring
        exp_alerts:
          - exp_labels: {job: quire, instance: a, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The HTTPS certificate of a expires within two weeks.
              runbook_url: docs/alerts.md#quirecertificateexpiring
  - interval: 1m
    input_series:
      - {series: 'quire_job_consecutive_failures{job="quire",instance="a",name="shop.mail"}', values: 0 1 2 0}
      - {series: 'quire_job_consecutive_failures{job="quire",instance="b",name="shop.mail"}', values: 0 1 2 0}
      - {series: 'quire_job_consecutive_failures{job="quire",instance="a",name="shop.report"}', values: 0x3}
    alert_rule_test:
      - {eval_time: 0m, alertname: QuireJobFailed}
      - eval_time: 1m
        alertname: QuireJobFailed
        exp_alerts:
          - exp_labels: {job: quire, name: shop.mail, severity: warning, owner: application}
            exp_annotations:
              summary: The last run of shop.mail has failed.
              runbook_url: docs/alerts.md#quirejobfailed
      - {eval_time: 3m, alertname: QuireJobFailed}
  # Each kind and level that fails `quire status`, in a cluster of its own; and a warning, which fires nothing.
  - interval: 1m
    input_series:
      - {series: 'quire_findings{job="a",kind="quorum",level="down"}', values: 1x10}
      - {series: 'quire_findings{job="b",kind="quorum",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="c",kind="node",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="d",kind="replica",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="e",kind="app",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="f",kind="archive",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="g",kind="protection",level="degraded"}', values: 1x10}
      - {series: 'quire_findings{job="h",kind="version",level="warning"}', values: 1x10}
      - {series: 'quire_findings{job="h",kind="node",level="degraded"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: QuireDegraded}
      - eval_time: 6m
        alertname: QuireDegraded
        exp_alerts:
          - exp_labels: {job: a, kind: quorum, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of a has a fault of the kind quorum.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: b, kind: quorum, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of b has a fault of the kind quorum.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: c, kind: node, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of c has a fault of the kind node.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: d, kind: replica, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of d has a fault of the kind replica.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: e, kind: app, severity: warning, owner: application}
            exp_annotations:
              summary: The status of e has a fault of the kind app.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: f, kind: archive, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of f has a fault of the kind archive.
              runbook_url: docs/alerts.md#quiredegraded
          - exp_labels: {job: g, kind: protection, severity: warning, owner: infrastructure}
            exp_annotations:
              summary: The status of g has a fault of the kind protection.
              runbook_url: docs/alerts.md#quiredegraded
