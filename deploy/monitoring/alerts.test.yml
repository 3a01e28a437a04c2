# Cases for `promtool test rules`. Each checks the complete set of alerts that fire, so a false alarm fails it too.
# A series has one value per minute.

rule_files:
  - alerts.yml

evaluation_interval: 30s

tests:
  - name: a node is down
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="a"}', values: 1x9 }
      - { series: 'up{job="quorate", instance="b"}', values: 1 0x8 }
      - { series: 'up{job="other", instance="c"}', values: 0x9 }
    promql_expr_test:
      - { expr: &firing 'sum without (alertstate) (ALERTS{alertstate="firing"})', eval_time: 2m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="QuorateNodeDown", severity="warning", job="quorate", instance="b"}', value: 1 }

  - name: one of two clusters is down
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="a"}', values: 1x9 }
      - { series: 'up{job="quorate-test", instance="b"}', values: 0x9 }
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="QuorateClusterDown", severity="critical", job="quorate-test"}', value: 1 }

  - name: service discovery finds no node
    interval: 1m
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - { labels: '{alertname="QuorateClusterDown", severity="critical"}', value: 1 }

  - name: first one node and then all of them know no controller
    interval: 1m
    input_series:
      - &up { series: 'up{job="quorate", instance="a"}', values: 1x90 }
      - { series: 'quorate_raft_leader_known{job="quorate", instance="a"}', values: 0x9 }
      - { series: 'quorate_raft_leader_known{job="quorate", instance="b"}', values: 1x4 0x4 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="QuorateNoActiveController", severity="critical", job="quorate"}', value: 1 }

  - name: partitions are offline, and later reject writes
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_partitions_offline{job="quorate", instance="a"}', values: 0 2 2 0 0 0 }
      - { series: 'quorate_partitions_offline{job="quorate", instance="b"}', values: 0 2 2 0 0 0 }
      - { series: 'quorate_partitions_under_min_isr{job="quorate", instance="a"}', values: 0 0 0 2 2 0 }
    promql_expr_test:
      - { expr: *firing, eval_time: 1m, exp_samples: [] }
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="QuoratePartitionsOffline", severity="critical", job="quorate"}', value: 1 }
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - { labels: '{alertname="QuoratePartitionsRejectWrites", severity="critical", job="quorate"}', value: 1 }
      - { expr: *firing, eval_time: 5m, exp_samples: [] }

  - name: a new loss is reported for an hour, and an old one is not reported after a restart
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_ready{job="quorate", instance="a"}', values: 1 1 0 1x87 }
      - { series: 'quorate_offsets_lost{job="quorate", instance="a"}', values: 5 5 0 5x6 9x80 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 10m
        exp_samples: &lost
          - { labels: '{alertname="QuorateRecordsLost", severity="critical", job="quorate"}', value: 1 }
      - { expr: *firing, eval_time: 75m, exp_samples: [] }

  - name: no replica has reported what an unclean election lost
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_ready{job="quorate", instance="a"}', values: 1x9 }
      - { series: 'quorate_offsets_lost{job="quorate", instance="a"}', values: 0x9 }
      - { series: 'quorate_partitions_unclean{job="quorate", instance="a"}', values: 0 0 1x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m, exp_samples: *lost }

  - name: findings persist
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_findings{job="quorate", instance="a", severity="critical", subject="node"}', values: 1x9 0x9 }
      - { series: 'quorate_findings{job="quorate", instance="b", severity="critical", subject="node"}', values: 1x9 0x9 }
      - { series: 'quorate_findings{job="quorate", instance="a", severity="warning", subject="group"}', values: 2x19 }
      - { series: 'quorate_findings{job="quorate", instance="a", severity="warning", subject="topic"}', values: 0x19 }
    promql_expr_test:
      - { expr: *firing, eval_time: 4m, exp_samples: [] }
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="QuorateCriticalFinding", severity="critical", job="quorate", subject="node"}', value: 1 }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="QuorateWarningFinding", severity="warning", job="quorate", subject="group"}', value: 1 }

  - name: one node starts slowly, and another never becomes ready
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_ready{job="quorate", instance="a"}', values: 0x9 1x9 }
      - { series: 'quorate_ready{job="quorate", instance="b"}', values: 0x19 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="QuorateNodeNotReady", severity="warning", job="quorate", instance="b"}', value: 1 }

  - name: only a lag that is both large and growing is reported
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_group_lag{job="quorate", group="slow", topic="t", partition="0"}', values: 6000+10x30 }
      - { series: 'quorate_group_lag{job="quorate", group="slow", topic="t", partition="1"}', values: 6000x30 }
      - { series: 'quorate_group_lag{job="quorate", group="small", topic="t", partition="0"}', values: 0+10x30 }
      - { series: 'quorate_group_lag{job="quorate", group="steady", topic="t", partition="0"}', values: 90000x30 }
      - { series: 'quorate_group_lag{job="quorate", group="recovering", topic="t", partition="0"}', values: 90000-10x30 }
    promql_expr_test:
      - { expr: *firing, eval_time: 24m, exp_samples: [] }
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - labels: '{alertname="QuorateConsumerLagGrowing", severity="warning", job="quorate", group="slow", topic="t"}'
            value: 1

  - name: records expire unread, and again two hours later
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="a"}', values: 1x140 }
      - { series: 'quorate_group_expired_records{job="quorate", instance="a", group="g", topic="t"}', values: _x10 500x119 700x10 }
    promql_expr_test:
      - { expr: *firing, eval_time: 9m, exp_samples: [] }
      - expr: *firing
        eval_time: 11m
        exp_samples: &expired
          - { labels: '{alertname="QuorateRecordsExpiredUnread", severity="warning", job="quorate", group="g", topic="t"}', value: 1 }
      - { expr: *firing, eval_time: 72m, exp_samples: [] }
      - { expr: *firing, eval_time: 131m, exp_samples: *expired }

  - name: uploads stop, while another topic only waits for its interval
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_upload_lag_limit_seconds{job="quorate", instance="a"}', values: 1800x40 }
      - { series: 'quorate_upload_lag_seconds{job="quorate", instance="a", topic="stuck"}', values: 0+60x40 }
      - { series: 'quorate_upload_lag_seconds{job="quorate", instance="a", topic="quiet"}', values: 600x40 }
    promql_expr_test:
      - { expr: *firing, eval_time: 31m, exp_samples: [] }
      - expr: *firing
        eval_time: 32m
        exp_samples:
          - { labels: '{alertname="QuorateUploadsBehind", severity="warning", job="quorate", topic="stuck"}', value: 1 }

  - name: the store refuses deletions, while a read fails only briefly
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_store_failing_seconds{job="quorate", instance="a", operation="delete"}', values: 0+60x10 }
      - { series: 'quorate_store_failing_seconds{job="quorate", instance="a", operation="get"}', values: 0 60 120 0x7 }
    promql_expr_test:
      - { expr: *firing, eval_time: 5m, exp_samples: [] }
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="QuorateStoreRequestsFailing", severity="warning", job="quorate", operation="delete"}', value: 1 }

  - name: one link stops completing rounds, while another has a short interruption
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_link_recovery_point_age_seconds{job="quorate", instance="a", link="stuck"}', values: 0+60x10 }
      - { series: 'quorate_link_recovery_point_age_seconds{job="quorate", instance="a", link="steady"}', values: 5 65 125 185 5x6 }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m, exp_samples: [] }
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="QuorateLinkBehind", severity="warning", job="quorate", link="stuck"}', value: 1 }

  - name: a mirror fails and is retried
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_link_partitions{job="quorate", instance="a", link="old", state="copying"}', values: 6 6 4 4 6 6 }
      - { series: 'quorate_link_partitions{job="quorate", instance="a", link="old", state="failed"}', values: 0 0 2 2 0 0 }
    promql_expr_test:
      - { expr: *firing, eval_time: 2m, exp_samples: [] }
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="QuorateLinkPartitionsFailed", severity="critical", job="quorate", link="old"}', value: 1 }
      - { expr: *firing, eval_time: 4m, exp_samples: [] }

  # The clock of a test starts at 0, so 604860 is 7 days after its first minute.
  - name: one certificate is about to expire, while another is renewed in time
    interval: 1m
    input_series:
      - *up
      - { series: 'quorate_certificate_expiry_time_seconds{job="quorate", instance="a"}', values: 604860x9 }
      - { series: 'quorate_certificate_expiry_time_seconds{job="quorate", instance="b"}', values: 604860x3 31536000x5 }
    promql_expr_test:
      - { expr: *firing, eval_time: 6m, exp_samples: [] }
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - { labels: '{alertname="QuorateCertificateExpiring", severity="critical", job="quorate", instance="a"}', value: 1 }
