# Alert rules for Prometheus. They expect the scrape job `fpagent`: see docs/monitoring.md.
groups:
  - name: fpagent
    rules:
      - alert: FpagentAgentDown
        expr: up{job="fpagent"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The agent does not answer. Its VMs keep running, but take no calls. Start the agent.

      - alert: FpagentNoQuorum
        expr: fpagent_raft_quorum == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The node reaches no majority of the voters, so it can change nothing. See `fpagent status`.

      - alert: FpagentDiskNearlyFull
        expr: fpagent_disk_free_bytes < 5e9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Less than 5 GB are left for snapshots and paged-out memory. Delete VMs or snapshots.

      - alert: FpagentGuestsHeld
        expr: fpagent_held_vms > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Guests are held because memory is short. Free memory or disk space, or move VMs.

      - alert: FpagentGuestsPagedOut
        expr: rate(fpagent_paged_out_bytes_total[5m]) > 1e6
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Guests keep needing more memory than the host has. Run fewer at once, or add a node.

      - alert: FpagentRequestsQueued
        expr: fpagent_queued_requests > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Requests keep waiting for room. See `fpagent top`.

      - alert: FpagentRequestsTurnedAway
        expr: sum by (instance) (increase(fpagent_queue_seconds_count{outcome!="served"}[10m])) > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Requests found no room in time, or a full queue. Run fewer at once, or add a node.

      - alert: FpagentOperationsFail
        expr: sum by (instance) (increase(fpagent_operations_total{outcome="failed"}[10m])) > 2
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: Operations fail on this node. `fpagent op ls` has the reasons.

      - alert: FpagentOperationsSlow
        expr: histogram_quantile(0.95, sum by (instance, phase, le) (rate(fpagent_operation_phase_seconds_bucket{kind!="move"}[5m]))) > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: This phase often takes more than 10 s. See `fpagent op show`.

      - alert: FpagentLogSlow
        expr: histogram_quantile(0.95, sum by (instance, le) (rate(fpagent_raft_commit_seconds_bucket[5m]))) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Changes often take more than 1 s to commit. Give the folder raft a disk of its own.

      - alert: FpagentSyncsBehind
        expr: fpagent_backlog_age_seconds{work="sync"} > 300
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Snapshots come faster than the disk takes them, and a reboot would lose them. Take fewer, or use a faster disk.

      - alert: FpagentSecondCopiesMissing
        expr: fpagent_missing_second_copies > 0
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: Saved work keeps waiting for its second copy. Check the other nodes with `fpagent df`.

      - alert: FpagentStoreFails
        expr: fpagent_store_failing > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: New data or backups do not reach the store. `fpagent store show` has the cause.

      - alert: FpagentUploadsBehind
        expr: fpagent_store_waiting_bytes > 1e10
        for: 20m
        labels: { severity: warning }
        annotations:
          summary: More than 10 GB keep waiting for their upload. Check the bandwidth to the store.
