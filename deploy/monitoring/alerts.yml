# Prometheus alerting rules for Quorate. They expect one scrape job per cluster, with a name that starts with "quorate".
# The annotation `runbook` names the section of the manual that explains how to respond.
#
# After a change, run `promtool test rules alerts.test.yml`.

groups:
  - name: quorate
    rules:
      - alert: QuorateClusterDown
        expr: max by (job) (up{job=~"quorate.*"}) == 0 or absent(up{job=~"quorate.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot scrape any node of the cluster, so the other alerts cannot fire.
          runbook: deploy/manual/troubleshooting.md#a-node-is-down

      - alert: QuorateNoActiveController
        expr: max by (job) (quorate_raft_leader_known) == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The metadata quorum has no leader, so partitions cannot fail over and groups cannot commit offsets.
          runbook: deploy/manual/troubleshooting.md#there-is-no-active-controller

      - alert: QuoratePartitionsOffline
        expr: max by (job) (quorate_partitions_offline) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Partitions without a leader, which can be neither read nor written: {{ $value }}."
          runbook: deploy/manual/troubleshooting.md#a-partition-is-offline

      - alert: QuoratePartitionsRejectWrites
        expr: sum by (job) (quorate_partitions_under_min_isr) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Partitions that reject acks=all because too few replicas are in sync: {{ $value }}."
          runbook: deploy/manual/troubleshooting.md#a-client-receives-an-error-code

      # A node that is starting may report zero until it has read its metadata, which must not look like an increase.
      - alert: QuorateRecordsLost
        expr: |
          max by (job) (quorate_offsets_lost)
            > min_over_time(max by (job) (quorate_offsets_lost and quorate_ready == 1)[1h:1m])
          or
          max by (job) (quorate_partitions_unclean)
            > min_over_time(max by (job) (quorate_partitions_unclean and quorate_ready == 1)[1h:1m])
        labels:
          severity: critical
        annotations:
          summary: An unclean leader election in the last hour has lost acknowledged records, or may have.
          runbook: deploy/manual/troubleshooting.md#records-were-lost

      # The two rules for findings cover everything that `quorate cluster status` reports, including full disks, expiring
      # certificates and long transactions. The durations leave time for a node to restart and to catch up.
      - alert: QuorateCriticalFinding
        expr: max by (job, subject) (quorate_findings{severity="critical"}) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A {{ $labels.subject }} has a critical problem. Run `quorate cluster status` for the cause and advice.
          runbook: deploy/manual/troubleshooting.md#where-to-start

      - alert: QuorateWarningFinding
        expr: max by (job, subject) (quorate_findings{severity="warning"}) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A {{ $labels.subject }} needs attention. Run `quorate cluster status` for the cause and advice.
          runbook: deploy/manual/troubleshooting.md#where-to-start

      # QuorateWarningFinding fires 30 days before the expiry. Lower the threshold if your certificates are short-lived.
      - alert: QuorateCertificateExpiring
        expr: quorate_certificate_expiry_time_seconds - time() < 7 * 86400
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The certificate of the node at {{ $labels.instance }} expires within 7 days, or has expired.
          runbook: deploy/manual/troubleshooting.md#a-certificate-expires

      - alert: QuorateNodeDown
        expr: up{job=~"quorate.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The node at {{ $labels.instance }} does not respond to Prometheus, or rejects its credentials.
          runbook: deploy/manual/troubleshooting.md#a-node-is-down

      - alert: QuorateNodeNotReady
        expr: quorate_ready == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The node at {{ $labels.instance }} is running but is not ready. Its /readyz endpoint gives the reason.
          runbook: deploy/manual/monitoring.md#health-checks

      # Adjust the threshold to your workload.
      - alert: QuorateConsumerLagGrowing
        expr: |
          sum by (job, group, topic) (quorate_group_lag) > 10000
          and
          sum by (job, group, topic) (quorate_group_lag) > sum by (job, group, topic) (quorate_group_lag offset 10m)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Group {{ $labels.group }} is {{ $value }} records behind in {{ $labels.topic }}, and its lag is growing.
          runbook: deploy/manual/operations.md#consumer-groups

      # A group has no series until its first loss, so the second part treats a missing value as 0.
      - alert: QuorateRecordsExpiredUnread
        expr: |
          max by (job, group, topic) (quorate_group_expired_records)
            > (
              max by (job, group, topic) (max_over_time(quorate_group_expired_records[1h] offset 1h))
              or
              0 * max by (job, group, topic) (quorate_group_expired_records)
            )
        labels:
          severity: warning
        annotations:
          summary: Records of {{ $labels.topic }} were deleted before group {{ $labels.group }} had processed them.
          runbook: deploy/manual/troubleshooting.md#records-expired-unread

      - alert: QuorateUploadsBehind
        expr: max by (job, topic) (quorate_upload_lag_seconds >= on (job, instance) group_left quorate_upload_lag_limit_seconds)
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Records of {{ $labels.topic }} have waited {{ $value | humanizeDuration }} for their upload to the object store.
          runbook: deploy/manual/object-store.md#when-the-store-fails

      - alert: QuorateStoreRequestsFailing
        expr: max by (job, operation) (quorate_store_failing_seconds) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Requests to the object store ({{ $labels.operation }}) have kept failing for {{ $value | humanizeDuration }}.
          runbook: deploy/manual/object-store.md#when-the-store-fails

      # Adjust the threshold to the amount of data that you can afford to lose with the source.
      - alert: QuorateLinkBehind
        expr: max by (job, link) (quorate_link_recovery_point_age_seconds) > 300
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The recovery point of link {{ $labels.link }} is {{ $value | humanizeDuration }} old.
          runbook: deploy/manual/troubleshooting.md#link-problems

      # The recovery point continues to advance without a failed partition, so the previous alert does not cover it.
      - alert: QuorateLinkPartitionsFailed
        expr: max by (job, link) (quorate_link_partitions{state="failed"}) > 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Link {{ $labels.link }} has stopped copying {{ $value }} partitions.
          runbook: deploy/manual/troubleshooting.md#link-problems
