# For `promtool test rules`. The node is healthy for 20 minutes, and then has every problem.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: 'up{job="fpagent",instance="a"}'
        values: 1x20 0x30
      - series: 'fpagent_raft_quorum{instance="a"}'
        values: 1x20 0x30
      - series: 'fpagent_disk_free_bytes{instance="a"}'
        values: 9000000000x20 1000000000x30
      - series: 'fpagent_backlog_age_seconds{work="sync",instance="a"}'
        values: 2x20 60+60x30
      - series: 'fpagent_missing_second_copies{instance="a"}'
        values: 0x20 2x30
      - series: 'fpagent_store_failing{work="backups",instance="a"}'
        values: 0x20 1x30
      - series: 'fpagent_store_waiting_bytes{instance="a"}'
        values: 1000000x20 20000000000x30
      - series: 'fpagent_held_vms{instance="a"}'
        values: 0x20 3x30
      - series: 'fpagent_paged_out_bytes_total{instance="a"}'
        values: 0x20 0+600000000x30
      - series: 'fpagent_queued_requests{instance="a"}'
        values: 0x20 7x30
      - series: 'fpagent_queue_seconds_count{outcome="timeout",instance="a"}'
        values: 0x20 0+1x30
      - series: 'fpagent_operations_total{outcome="failed",instance="a"}'
        values: 0x20 0+1x30
      - series: 'fpagent_operation_phase_seconds_bucket{phase="sync",le="1",instance="a"}'
        values: 0+9x20 180x29
      - series: 'fpagent_operation_phase_seconds_bucket{phase="sync",le="30",instance="a"}'
        values: 0+9x50
      - series: 'fpagent_operation_phase_seconds_bucket{phase="sync",le="+Inf",instance="a"}'
        values: 0+9x50
      - series: 'fpagent_raft_commit_seconds_bucket{le="0.1",instance="a"}'
        values: 0+9x20 180x29
      - series: 'fpagent_raft_commit_seconds_bucket{le="4",instance="a"}'
        values: 0+9x50
      - series: 'fpagent_raft_commit_seconds_bucket{le="+Inf",instance="a"}'
        values: 0+9x50
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="FpagentAgentDown"}', value: 1 }
          - { labels: '{alertname="FpagentNoQuorum"}', value: 1 }
          - { labels: '{alertname="FpagentDiskNearlyFull"}', value: 1 }
          - { labels: '{alertname="FpagentGuestsHeld"}', value: 1 }
          - { labels: '{alertname="FpagentGuestsPagedOut"}', value: 1 }
          - { labels: '{alertname="FpagentRequestsQueued"}', value: 1 }
          - { labels: '{alertname="FpagentRequestsTurnedAway"}', value: 1 }
          - { labels: '{alertname="FpagentOperationsFail"}', value: 1 }
          - { labels: '{alertname="FpagentOperationsSlow"}', value: 1 }
          - { labels: '{alertname="FpagentLogSlow"}', value: 1 }
          - { labels: '{alertname="FpagentSyncsBehind"}', value: 1 }
          - { labels: '{alertname="FpagentSecondCopiesMissing"}', value: 1 }
          - { labels: '{alertname="FpagentStoreFails"}', value: 1 }
          - { labels: '{alertname="FpagentUploadsBehind"}', value: 1 }
