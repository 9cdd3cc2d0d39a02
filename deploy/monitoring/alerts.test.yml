# promtool test rules alerts.test.yml
# In each test the trouble begins at minute 20. The alert must be silent a minute before it is due, then fire, and clear in the end.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 1+0x19 2+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 20m}
      - alertname: PackmasterUnavailable
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster}
            exp_annotations:
              summary: "packmaster takes no commits."
              runbook_url: deploy/guides/trouble.md#packmasterunavailable
      - {alertname: PackmasterUnavailable, eval_time: 91m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterDegraded, eval_time: 24m}
      - alertname: PackmasterDegraded
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "packmaster takes commits, but something is wrong."
              runbook_url: deploy/guides/trouble.md#packmasterdegraded
      - {alertname: PackmasterDegraded, eval_time: 95m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: up{job="packmaster",instance="db1"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterNodeDown, eval_time: 20m}
      - alertname: PackmasterNodeDown
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "db1 does not answer Prometheus."
              runbook_url: deploy/guides/trouble.md#packmasternodedown
      - {alertname: PackmasterNodeDown, eval_time: 91m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_elections_total{job="packmaster",instance="db1",reason="master_dead"}
        values: 0+0x19 1+0x180
      - series: packmaster_elections_total{job="packmaster",instance="db1",reason="promote"}
        values: 0+1x200
    alert_rule_test:
      - {alertname: PackmasterFailover, eval_time: 19m}
      - alertname: PackmasterFailover
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: info, job: packmaster, reason: master_dead}
            exp_annotations:
              summary: "The master of packmaster has failed: master_dead."
              runbook_url: deploy/guides/trouble.md#packmasterfailover
      - {alertname: PackmasterFailover, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_failing{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterNodeFailing, eval_time: 20m}
      - alertname: PackmasterNodeFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "The disk of db1 is nearly full, hangs or is broken."
              runbook_url: deploy/guides/trouble.md#packmasternodefailing
      - {alertname: PackmasterNodeFailing, eval_time: 91m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_peer_disk_full{job="packmaster",instance="db1",node="n3"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterDiskFull, eval_time: 19m}
      - alertname: PackmasterDiskFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster, node: n3}
            exp_annotations:
              summary: "n3 of packmaster has a full disk."
              runbook_url: deploy/guides/trouble.md#packmasterdiskfull
      - {alertname: PackmasterDiskFull, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_disk_free_bytes{job="packmaster",instance="db1"}
        values: 101+0x19 99+0x39 101+0x120
      - series: packmaster_pack_needs_bytes{job="packmaster",instance="db1"}
        values: 100+0x200
    alert_rule_test:
      - {alertname: PackmasterNoSpaceForPack, eval_time: 34m}
      - alertname: PackmasterNoSpaceForPack
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "db1 has too little free space for a pack."
              runbook_url: deploy/guides/trouble.md#packmasternospaceforpack
      - {alertname: PackmasterNoSpaceForPack, eval_time: 105m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_packs_total{job="packmaster",instance="db1",outcome="cancelled"}
        values: 0+0x19 1+0x180
      - series: packmaster_packs_total{job="packmaster",instance="db1",outcome="done"}
        values: 0+1x200
    alert_rule_test:
      - {alertname: PackmasterPackCancelled, eval_time: 19m}
      - alertname: PackmasterPackCancelled
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: info, job: packmaster}
            exp_annotations:
              summary: "A pack of packmaster has failed or was cancelled."
              runbook_url: deploy/guides/trouble.md#packmasterpackcancelled
      - {alertname: PackmasterPackCancelled, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_packing{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x399 0+0x120
    alert_rule_test:
      - {alertname: PackmasterPackSlow, eval_time: 379m}
      - alertname: PackmasterPackSlow
        eval_time: 380m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "A pack of packmaster has run for hours."
              runbook_url: deploy/guides/trouble.md#packmasterpackslow
      - {alertname: PackmasterPackSlow, eval_time: 450m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_paused{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x89 0+0x120
    alert_rule_test:
      - {alertname: PackmasterPaused, eval_time: 79m}
      - alertname: PackmasterPaused
        eval_time: 80m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "Automatic failover of packmaster is still off."
              runbook_url: deploy/guides/trouble.md#packmasterpaused
      - {alertname: PackmasterPaused, eval_time: 150m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_quarantined{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterQuarantined, eval_time: 24m}
      - alertname: PackmasterQuarantined
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "db1 neither votes nor acknowledges."
              runbook_url: deploy/guides/trouble.md#packmasterquarantined
      - {alertname: PackmasterQuarantined, eval_time: 95m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_rot_blocks_found_total{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x180
    alert_rule_test:
      - {alertname: PackmasterDamagedBlocks, eval_time: 19m}
      - alertname: PackmasterDamagedBlocks
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "db1 has found damaged blocks in its file."
              runbook_url: deploy/guides/trouble.md#packmasterdamagedblocks
      - {alertname: PackmasterDamagedBlocks, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_data_file_nameless{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterDataFileRemoved, eval_time: 19m}
      - alertname: PackmasterDataFileRemoved
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster, instance: db1}
            exp_annotations:
              summary: "The data file of db1 was removed. Do not stop this node."
              runbook_url: deploy/guides/trouble.md#packmasterdatafileremoved
      - {alertname: PackmasterDataFileRemoved, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_lost_transactions_total{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x180
      - series: packmaster_problem{job="single",instance="db4",code="transactions_lost",severity="critical"}
        values: _x100 1+0x59 stale
    alert_rule_test:
      - {alertname: PackmasterTransactionsLost, eval_time: 19m}
      - alertname: PackmasterTransactionsLost
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster}
            exp_annotations:
              summary: "packmaster has lost acknowledged transactions."
              runbook_url: deploy/guides/trouble.md#packmastertransactionslost
      - {alertname: PackmasterTransactionsLost, eval_time: 90m}
      - alertname: PackmasterTransactionsLost
        eval_time: 101m
        exp_alerts:
          - exp_labels: {severity: critical, job: single}
            exp_annotations:
              summary: "single has lost acknowledged transactions."
              runbook_url: deploy/guides/trouble.md#packmastertransactionslost
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_fsync_duration_seconds_count{job="packmaster",instance="db1",file="data"}
        values: 0+100x200
      - series: packmaster_fsync_duration_seconds_bucket{job="packmaster",instance="db1",file="data",le="0.1"}
        values: 0+95x19 1855+50x39 3900+95x140
    alert_rule_test:
      - {alertname: PackmasterSlowDisk, eval_time: 29m}
      - alertname: PackmasterSlowDisk
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "More than a tenth of the syncs on db1 take over 100 ms."
              runbook_url: deploy/guides/trouble.md#packmasterslowdisk
      - {alertname: PackmasterSlowDisk, eval_time: 100m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_fsync_duration_seconds_count{job="packmaster",instance="witness",file="raft"}
        values: 10x19 18x180
      - series: packmaster_fsync_duration_seconds_bucket{job="packmaster",instance="witness",file="raft",le="0.1"}
        values: 10x200
    alert_rule_test:
      - {alertname: PackmasterSlowDisk, eval_time: 29m}
      - alertname: PackmasterSlowDisk
        eval_time: 31m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: witness}
            exp_annotations:
              summary: "More than a tenth of the syncs on witness take over 100 ms."
              runbook_url: deploy/guides/trouble.md#packmasterslowdisk
      - {alertname: PackmasterSlowDisk, eval_time: 100m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_commit_duration_seconds_count{job="packmaster",instance="db1"}
        values: 0+100x200
      - series: packmaster_commit_duration_seconds_bucket{job="packmaster",instance="db1",le="0.25"}
        values: 0+95x19 1855+50x39 3900+95x140
    alert_rule_test:
      - {alertname: PackmasterSlowCommits, eval_time: 29m}
      - alertname: PackmasterSlowCommits
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "More than a tenth of the commits through db1 take over 250 ms."
              runbook_url: deploy/guides/trouble.md#packmasterslowcommits
      - {alertname: PackmasterSlowCommits, eval_time: 100m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_conflicts_total{job="packmaster",instance="db1",reason="write"}
        values: 0+600x19 12400+1000x39 52000+600x140
      - series: packmaster_commits_total{job="packmaster",instance="db1"}
        values: 0+600x200
    alert_rule_test:
      - {alertname: PackmasterConflicts, eval_time: 29m}
      - alertname: PackmasterConflicts
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "Clients of packmaster have more conflicts than commits."
              runbook_url: deploy/guides/trouble.md#packmasterconflicts
      - {alertname: PackmasterConflicts, eval_time: 100m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_limit_hits_total{job="packmaster",instance="db1",limit="clients_max"}
        values: 0+0x19 1+0x180
    alert_rule_test:
      - {alertname: PackmasterLimitExceeded, eval_time: 19m}
      - alertname: PackmasterLimitExceeded
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1, limit: clients_max}
            exp_annotations:
              summary: "db1 has closed connections because of limits.clients_max."
              runbook_url: deploy/guides/trouble.md#packmasterlimitexceeded
      - {alertname: PackmasterLimitExceeded, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_certificate_expires_seconds{job="packmaster",instance="db1"}
        values: 2678400+0x19 2505600+0x39 2678400+0x120
    alert_rule_test:
      - {alertname: PackmasterCertificateExpires, eval_time: 19m}
      - alertname: PackmasterCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "The certificate of db1 expires within 30 days."
              runbook_url: deploy/guides/trouble.md#packmastercertificateexpires
      - {alertname: PackmasterCertificateExpires, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_replica_lag_seconds{job="replica",instance="standby"}
        values: 0+0x19 100+60x39 0+0x120
      - series: packmaster_replica_source_up{job="replica",instance="standby"}
        values: 1+0x180
    alert_rule_test:
      - {alertname: PackmasterReplicaBehind, eval_time: 24m}
      - alertname: PackmasterReplicaBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: replica, instance: standby}
            exp_annotations:
              summary: "The replica of standby does not follow its source."
              runbook_url: deploy/guides/trouble.md#packmasterreplicabehind
      - {alertname: PackmasterReplicaBehind, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_replica_archive_lag_seconds{job="replica",instance="standby"}
        values: 0+0x19 100+60x39 0+0x120
      - series: packmaster_replica_archive_interval_seconds{job="replica",instance="standby"}
        values: 10+0x180
      - series: packmaster_replica_archive_up{job="replica",instance="standby"}
        values: 1+0x180
    alert_rule_test:
      - {alertname: PackmasterArchiveBehind, eval_time: 24m}
      - alertname: PackmasterArchiveBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: replica, instance: standby}
            exp_annotations:
              summary: "The archive of standby lacks commits, or its updates fail."
              runbook_url: deploy/guides/trouble.md#packmasterarchivebehind
      - {alertname: PackmasterArchiveBehind, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_replica_archive_lag_seconds{job="replica",instance="standby"}
        values: 0+60x180
      - series: packmaster_replica_archive_interval_seconds{job="replica",instance="standby"}
        values: 86400+0x180
      - series: packmaster_replica_archive_up{job="replica",instance="standby"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterArchiveBehind, eval_time: 24m}
      - alertname: PackmasterArchiveBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: replica, instance: standby}
            exp_annotations:
              summary: "The archive of standby lacks commits, or its updates fail."
              runbook_url: deploy/guides/trouble.md#packmasterarchivebehind
      - {alertname: PackmasterArchiveBehind, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: up{job="replica",instance="standby"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterReplicaDown, eval_time: 24m}
      - alertname: PackmasterReplicaDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: replica, instance: standby}
            exp_annotations:
              summary: "packmaster replicate at standby does not answer Prometheus."
              runbook_url: deploy/guides/trouble.md#packmasterreplicadown
      - {alertname: PackmasterReplicaDown, eval_time: 90m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_learner_in_step{job="packmaster",instance="db1",node="n4"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterLearnerCutOff, eval_time: 24m}
      - alertname: PackmasterLearnerCutOff
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, node: n4}
            exp_annotations:
              summary: "The learner n4 does not follow the master, so its copy may lack commits."
              runbook_url: deploy/guides/trouble.md#packmasterlearnercutoff
      - {alertname: PackmasterLearnerCutOff, eval_time: 91m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_peer_certificate_expires_seconds{job="packmaster",instance="db1",proxy="web"}
        values: 9000000+0x19 900000+0x39 9000000+0x120
    alert_rule_test:
      - {alertname: PackmasterProxyCertificateExpires, eval_time: 19m}
      - alertname: PackmasterProxyCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, proxy: web}
            exp_annotations:
              summary: "The certificate of the proxy web expires within 30 days."
              runbook_url: deploy/guides/trouble.md#packmasterproxycertificateexpires
      - {alertname: PackmasterProxyCertificateExpires, eval_time: 91m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_interval_seconds{job="packmaster",instance="db1"}
        values: 10+0x180
      - series: packmaster_archive_behind_seconds{job="packmaster",instance="db1"}
        values: 9+0x19 100+60x39 9+0x120
      - series: packmaster_archive_failing{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
      - series: packmaster_archive_damaged{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveBehind, eval_time: 29m}
      - alertname: PackmasterClusterArchiveBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The archive of packmaster lacks commits."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchivebehind
      - {alertname: PackmasterClusterArchiveBehind, eval_time: 61m}
      - {alertname: PackmasterClusterArchiveFailing, eval_time: 24m}
      - alertname: PackmasterClusterArchiveFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "packmaster cannot write to its archive."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchivefailing
      - {alertname: PackmasterClusterArchiveFailing, eval_time: 61m}
      - {alertname: PackmasterClusterArchiveDamaged, eval_time: 19m}
      - alertname: PackmasterClusterArchiveDamaged
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "Objects in the archive of packmaster are missing or damaged."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchivedamaged
      - {alertname: PackmasterClusterArchiveDamaged, eval_time: 61m}
  # The first upload does not end.
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_interval_seconds{job="packmaster",instance="db1"}
        values: _x20 10+0x160
      - series: packmaster_archive_behind_seconds{job="packmaster",instance="db1"}
        values: _x60 9+0x120
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveBehind, eval_time: 29m}
      - alertname: PackmasterClusterArchiveBehind
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The archive of packmaster lacks commits."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchivebehind
      - {alertname: PackmasterClusterArchiveBehind, eval_time: 61m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_gap{job="packmaster",instance="db1"}
        values: 0+0x19 1+0x400
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveGap, eval_time: 19m}
      - alertname: PackmasterClusterArchiveGap
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The archive of packmaster has a new gap."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchivegap
      - {alertname: PackmasterClusterArchiveGap, eval_time: 381m}
  - interval: 5m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_interval_seconds{job="packmaster",instance="db1"}
        values: 10+0x160
      - series: packmaster_archive_verified_age_seconds{job="packmaster",instance="db1"}
        values: 7774800+300x149 0+300x10
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveUnverified, eval_time: 739m}
      - alertname: PackmasterClusterArchiveUnverified
        eval_time: 740m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The archive of packmaster has not been verified for long."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchiveunverified
      - {alertname: PackmasterClusterArchiveUnverified, eval_time: 751m}
  # It was never verified.
  - interval: 5m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_interval_seconds{job="packmaster",instance="db1"}
        values: 10+0x160
      - series: packmaster_archive_verified_age_seconds{job="packmaster",instance="db1"}
        values: _x150 0+300x10
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveUnverified, eval_time: 719m}
      - alertname: PackmasterClusterArchiveUnverified
        eval_time: 720m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The archive of packmaster has not been verified for long."
              runbook_url: deploy/guides/trouble.md#packmasterclusterarchiveunverified
      - {alertname: PackmasterClusterArchiveUnverified, eval_time: 751m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_backup_age_seconds{job="packmaster",instance="db1"}
        values: 171601+60x59 0+60x120
    alert_rule_test:
      - {alertname: PackmasterBackupOld, eval_time: 24m}
      - alertname: PackmasterBackupOld
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "The last backup of packmaster is two days old, and there is no archive."
              runbook_url: deploy/guides/trouble.md#packmasterbackupold
      - {alertname: PackmasterBackupOld, eval_time: 61m}
  # An archive has replaced the backups.
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_archive_interval_seconds{job="packmaster",instance="db1"}
        values: 10+0x180
      - series: packmaster_backup_age_seconds{job="packmaster",instance="db1"}
        values: 900000+60x180
    alert_rule_test:
      - {alertname: PackmasterBackupOld, eval_time: 90m}
  # A cluster with neither archive nor backup.
  - interval: 5m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x160
    alert_rule_test:
      - {alertname: PackmasterClusterArchiveBehind, eval_time: 13h}
      - {alertname: PackmasterClusterArchiveFailing, eval_time: 13h}
      - {alertname: PackmasterClusterArchiveDamaged, eval_time: 13h}
      - {alertname: PackmasterClusterArchiveGap, eval_time: 13h}
      - {alertname: PackmasterClusterArchiveUnverified, eval_time: 13h}
      - {alertname: PackmasterBackupOld, eval_time: 13h}
  # Only the master knows that it is unavailable.
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x19 2+0x39 0+0x120
      - series: packmaster_verdict{job="packmaster",instance="db2"}
        values: 1+0x180
      - series: packmaster_is_master{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_epoch{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_epoch{job="packmaster",instance="db2"}
        values: 1+0x180
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 20m}
      - alertname: PackmasterUnavailable
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster}
            exp_annotations:
              summary: "packmaster takes no commits."
              runbook_url: deploy/guides/trouble.md#packmasterunavailable
      - {alertname: PackmasterUnavailable, eval_time: 95m}
  # Only a node with clients says so, and nothing is committed.
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x19 2+0x39 0+0x120
      - series: packmaster_verdict{job="packmaster",instance="db2"}
        values: 1+0x180
      - series: packmaster_clients{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_committed_seq{job="packmaster",instance="db2"}
        values: 7+0x180
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 20m}
      - alertname: PackmasterUnavailable
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: critical, job: packmaster}
            exp_annotations:
              summary: "packmaster takes no commits."
              runbook_url: deploy/guides/trouble.md#packmasterunavailable
      - {alertname: PackmasterUnavailable, eval_time: 95m}
  # A replaced master is cut off, while the others commit.
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_verdict{job="packmaster",instance="db1"}
        values: 0+0x19 2+0x39 0+0x120
      - series: packmaster_verdict{job="packmaster",instance="db2"}
        values: 1+0x180
      - series: packmaster_is_master{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_clients{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_epoch{job="packmaster",instance="db1"}
        values: 1+0x180
      - series: packmaster_epoch{job="packmaster",instance="db2"}
        values: 2+0x180
      - series: packmaster_committed_seq{job="packmaster",instance="db2"}
        values: 7+1x180
    alert_rule_test:
      - {alertname: PackmasterUnavailable, eval_time: 40m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_in_step{job="packmaster",instance="db1"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterNodeNotInSync, eval_time: 20m}
      - alertname: PackmasterNodeNotInSync
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, instance: db1}
            exp_annotations:
              summary: "db1 runs, but does not receive the master's commits."
              runbook_url: deploy/guides/trouble.md#packmasternodenotinsync
      - {alertname: PackmasterNodeNotInSync, eval_time: 95m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_proxy_ready{job="proxy",instance="web1"}
        values: 1+0x19 0+0x39 1+0x120
    alert_rule_test:
      - {alertname: PackmasterProxyNotReady, eval_time: 20m}
      - alertname: PackmasterProxyNotReady
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: proxy, instance: web1}
            exp_annotations:
              summary: "The clients of the proxy at web1 wait."
              runbook_url: deploy/guides/trouble.md#packmasterproxynotready
      - {alertname: PackmasterProxyNotReady, eval_time: 95m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_pack_interruptions{job="packmaster",instance="db1"}
        values: 3+0x19 4+0x39 0+0x120
    alert_rule_test:
      - {alertname: PackmasterPackInterrupted, eval_time: 19m}
      - alertname: PackmasterPackInterrupted
        eval_time: 20m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster}
            exp_annotations:
              summary: "A pack of packmaster cannot finish, because elections keep interrupting it."
              runbook_url: deploy/guides/trouble.md#packmasterpackinterrupted
      - {alertname: PackmasterPackInterrupted, eval_time: 95m}
  - interval: 1m
    external_labels: {runbooks: deploy}
    input_series:
      - series: packmaster_problem{job="packmaster",instance="db1",code="clock_wrong",severity="warning",subject="n3"}
        values: _x20 1+0x39 stale
      - series: packmaster_problem{job="packmaster",instance="db2",code="clock_wrong",severity="warning",subject="n3"}
        values: _x20 1+0x39 stale
      - series: packmaster_problem{job="packmaster",instance="db1",code="archive_failing",severity="warning"}
        values: 1+0x120
      - series: packmaster_problem{job="packmaster",instance="db1",code="peer_port_open",severity="info"}
        values: 1+0x120
    alert_rule_test:
      - {alertname: PackmasterProblem, eval_time: 24m}
      - alertname: PackmasterProblem
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: packmaster, code: clock_wrong, subject: n3}
            exp_annotations:
              summary: "packmaster has the problem clock_wrong (n3)."
              runbook_url: deploy/guides/trouble.md#packmasterproblem
      - {alertname: PackmasterProblem, eval_time: 61m}
