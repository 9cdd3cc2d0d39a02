# Alerts for Prometheus. They expect one job for each cluster, with a name that begins with "packmaster", and the external label
# `runbooks`: see prometheus.yml.
#
# The comment `problems` names the entries of `packmaster status` that correspond to an alert, or says why there is none.
#
# With a long scrape interval, one unlucky sample would outlast `for: 30s`. So these alerts also ask that the sample is
# recent (count_over_time), or equals the one before it (idelta).
groups:
  - name: packmaster
    rules:
      - alert: PackmasterUnavailable
        # problems: commits_wait_for_catch_up, unavailable
        # All nodes say so; or the master of the newest epoch does; or a node with clients does, and nothing is committed.
        expr: |
          (
            min by (job) (packmaster_verdict) == 2
              or max by (job) (packmaster_verdict == 2 and packmaster_is_master == 1
                and packmaster_epoch == on (job) group_left max by (job) (packmaster_epoch))
              or (max by (job) (packmaster_verdict == 2 and packmaster_clients > 0)
                unless on (job) (changes(packmaster_committed_seq[1m]) > 0
                  or (idelta(packmaster_committed_seq[3m]) != 0 and packmaster_committed_seq)))
          ) and on (job) (packmaster_verdict == 2
            and (count_over_time(packmaster_verdict[25s]) or idelta(packmaster_verdict[3m]) == 0))
          or (max by (job) (up{job=~"packmaster.*"}) == 0
            and on (job) (count_over_time(up[25s]) or idelta(up[3m]) == 0))
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} takes no commits."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterunavailable"
      - alert: PackmasterDegraded
        # problems: node_not_in_sync, no_raft_leader, link_broken, certificate_invalid
        expr: min by (job) (packmaster_verdict) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} takes commits, but something is wrong."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterdegraded"
      - alert: PackmasterProblem
        # Every problem that needs an operator and has no alert of its own. The severity is that of the problem.
        # proxy_not_ready counts here too, because many proxies are not scraped.
        expr: |
          max by (job, code, severity, subject) (packmaster_problem{severity!="info",
            code!~"unavailable|commits_wait_for_catch_up",
            code!~"no_raft_leader|link_broken|failover_paused|learner_not_in_sync",
            code!~"node_down|node_not_in_sync|node_failing|node_quarantined",
            code!~"disk_full|no_space_for_pack|disk_slow|pack_interrupted|pack_slow",
            code!~"file_damaged|data_file_removed|transactions_lost|backup_old",
            code!~"certificate_invalid|certificate_expiring|proxy_certificate_expiring",
            code!~"archive_behind|archive_failing|archive_damaged|archive_gap|archive_unverified"})
        for: 5m
        annotations:
          summary: "{{ $labels.job }} has the problem {{ $labels.code }}{{ with $labels.subject }} ({{ . }}){{ end }}."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterproblem"
      - alert: PackmasterNodeDown
        # problems: node_down
        expr: up{job=~"packmaster.*"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasternodedown"
      - alert: PackmasterNodeNotInSync
        # problems: node_not_in_sync
        expr: |
          packmaster_in_step == 0
            and (count_over_time(packmaster_in_step[25s]) or idelta(packmaster_in_step[3m]) == 0)
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but does not receive the master's commits."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasternodenotinsync"
      - alert: PackmasterProxyNotReady
        # problems: proxy_not_ready
        expr: |
          packmaster_proxy_ready == 0
            and (count_over_time(packmaster_proxy_ready[25s]) or idelta(packmaster_proxy_ready[3m]) == 0)
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The clients of the proxy at {{ $labels.instance }} wait."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterproxynotready"
      - alert: PackmasterLearnerCutOff
        # problems: learner_not_in_sync
        expr: max by (job, node) (packmaster_learner_in_step) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The learner {{ $labels.node }} does not follow the master, so its copy may lack commits."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterlearnercutoff"
      - alert: PackmasterFailover
        # problems: none, since this counts events
        expr: max by (job, reason) (increase(packmaster_elections_total{reason=~"master_.*|not_opened"}[10m])) > 0
        labels: {severity: info}
        annotations:
          summary: "The master of {{ $labels.job }} has failed: {{ $labels.reason }}."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterfailover"
      - alert: PackmasterNodeFailing
        # problems: node_failing
        expr: packmaster_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full, hangs or is broken."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasternodefailing"
      - alert: PackmasterDiskFull
        # problems: disk_full
        expr: max by (job, node) (packmaster_peer_disk_full) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.job }} has a full disk."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterdiskfull"
      - alert: PackmasterNoSpaceForPack
        # problems: no_space_for_pack
        expr: packmaster_disk_free_bytes < packmaster_pack_needs_bytes
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too little free space for a pack."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasternospaceforpack"
      - alert: PackmasterPackCancelled
        # problems: pack_failed
        expr: max by (job) (increase(packmaster_packs_total{outcome="cancelled"}[30m])) > 0
        labels: {severity: info}
        annotations:
          summary: "A pack of {{ $labels.job }} has failed or was cancelled."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterpackcancelled"
      - alert: PackmasterPackInterrupted
        # problems: pack_interrupted
        expr: max by (job) (packmaster_pack_interruptions) >= 4
        labels: {severity: warning}
        annotations:
          summary: "A pack of {{ $labels.job }} cannot finish, because elections keep interrupting it."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterpackinterrupted"
      - alert: PackmasterPackSlow
        # problems: pack_slow
        expr: min by (job) (packmaster_packing) == 1
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "A pack of {{ $labels.job }} has run for hours."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterpackslow"
      - alert: PackmasterPaused
        # problems: failover_paused
        expr: min by (job) (packmaster_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Automatic failover of {{ $labels.job }} is still off."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterpaused"
      - alert: PackmasterQuarantined
        # problems: node_quarantined
        expr: packmaster_quarantined == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} neither votes nor acknowledges."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterquarantined"
      - alert: PackmasterDamagedBlocks
        # problems: file_damaged
        expr: packmaster_rot_blocks_unrepaired > 0 or increase(packmaster_rot_blocks_found_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged blocks in its file."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterdamagedblocks"
      - alert: PackmasterDataFileRemoved
        # problems: data_file_removed
        expr: packmaster_data_file_nameless == 1
        labels: {severity: critical}
        annotations:
          summary: "The data file of {{ $labels.instance }} was removed. Do not stop this node."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterdatafileremoved"
      - alert: PackmasterTransactionsLost
        # problems: transactions_lost
        # Not increase(): a node counts from 0 to the old number again while it starts.
        expr: |
          max by (job) (packmaster_lost_transactions_total)
            > min_over_time(max by (job) (packmaster_lost_transactions_total)[1h:])
            or max by (job) (packmaster_problem{code="transactions_lost"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has lost acknowledged transactions."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmastertransactionslost"
      - alert: PackmasterSlowDisk
        # problems: disk_slow
        expr: |
          sum by (job, instance) (rate(packmaster_fsync_duration_seconds_bucket{file="data",le="0.1"}[5m]))
            / sum by (job, instance) (rate(packmaster_fsync_duration_seconds_count{file="data"}[5m])) < 0.9
          # A witness has only a Raft log, and seldom writes to it.
          or sum by (job, instance) (increase(packmaster_fsync_duration_seconds_bucket{file="raft",le="0.1"}[1h]))
            / (sum by (job, instance) (increase(packmaster_fsync_duration_seconds_count{file="raft"}[1h])) > 3) < 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than a tenth of the syncs on {{ $labels.instance }} take over 100 ms."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterslowdisk"
      - alert: PackmasterSlowCommits
        # problems: commits_slow
        expr: |
          sum by (job, instance) (rate(packmaster_commit_duration_seconds_bucket{le="0.25"}[5m]))
            / sum by (job, instance) (rate(packmaster_commit_duration_seconds_count[5m])) < 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than a tenth of the commits through {{ $labels.instance }} take over 250 ms."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterslowcommits"
      - alert: PackmasterConflicts
        # problems: many_conflicts
        expr: |
          sum by (job) (rate(packmaster_conflicts_total[5m]))
            > sum by (job) (rate(packmaster_commits_total[5m])) + 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.job }} have more conflicts than commits."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterconflicts"
      - alert: PackmasterLimitExceeded
        # problems: none, since this counts events
        expr: increase(packmaster_limit_hits_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has closed connections because of limits.{{ $labels.limit }}."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterlimitexceeded"
      - alert: PackmasterCertificateExpires
        # problems: certificate_expiring
        expr: packmaster_certificate_expires_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 30 days."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmastercertificateexpires"
      - alert: PackmasterProxyCertificateExpires
        # problems: proxy_certificate_expiring
        expr: min by (job, proxy) (packmaster_peer_certificate_expires_seconds) - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the proxy {{ $labels.proxy }} expires within 30 days."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterproxycertificateexpires"
      - alert: PackmasterClusterArchiveBehind
        # problems: archive_behind
        # The second line: nothing is written yet.
        expr: |
          min by (job) (packmaster_archive_behind_seconds) > 2 * max by (job) (packmaster_archive_interval_seconds) + 60
            or max by (job) (packmaster_archive_interval_seconds) unless min by (job) (packmaster_archive_behind_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} lacks commits."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterclusterarchivebehind"
      - alert: PackmasterClusterArchiveFailing
        # problems: archive_failing
        expr: max by (job) (packmaster_archive_failing) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} cannot write to its archive."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterclusterarchivefailing"
      - alert: PackmasterClusterArchiveDamaged
        # problems: archive_damaged
        expr: max by (job) (packmaster_archive_damaged) == 1
        labels: {severity: warning}
        annotations:
          summary: "Objects in the archive of {{ $labels.job }} are missing or damaged."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterclusterarchivedamaged"
      - alert: PackmasterClusterArchiveGap
        # problems: archive_gap
        # Nobody can close a gap, so the alert ends after six hours.
        expr: max by (job) (packmaster_archive_gap) > min by (job) (min_over_time(packmaster_archive_gap[6h]))
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has a new gap."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterclusterarchivegap"
      - alert: PackmasterClusterArchiveUnverified
        # problems: archive_unverified
        # Also if it was never verified. A pass over a large archive takes weeks; what it finds has other alerts.
        expr: |
          max by (job) (packmaster_archive_interval_seconds)
            unless min by (job) (packmaster_archive_verified_age_seconds) < 90 * 86400
        for: 12h
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.job }} has not been verified for long."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterclusterarchiveunverified"
      - alert: PackmasterBackupOld
        # problems: backup_old
        # Remove `unless` if you make regular backups in addition to an archive.
        expr: |
          min by (job) (packmaster_backup_age_seconds) > 2 * 86400
            unless max by (job) (packmaster_archive_interval_seconds)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The last backup of {{ $labels.job }} is two days old, and there is no archive."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterbackupold"
      - alert: PackmasterReplicaBehind
        # problems: none, since `replicate` is no part of the cluster
        expr: packmaster_replica_lag_seconds > 60 or packmaster_replica_source_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica of {{ $labels.instance }} does not follow its source."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterreplicabehind"
      - alert: PackmasterArchiveBehind
        # problems: none, since `replicate` is no part of the cluster
        expr: |
          packmaster_replica_archive_lag_seconds > 2 * packmaster_replica_archive_interval_seconds + 60
            or packmaster_replica_archive_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.instance }} lacks commits, or its updates fail."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterarchivebehind"
      - alert: PackmasterReplicaDown
        # problems: none, since `replicate` is no part of the cluster
        expr: up{job=~"replica.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "packmaster replicate at {{ $labels.instance }} does not answer Prometheus."
          runbook_url: "{{ $externalLabels.runbooks }}/guides/trouble.md#packmasterreplicadown"
