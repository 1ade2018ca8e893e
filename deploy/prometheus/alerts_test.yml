# Tests of alerts.yml: `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  # A healthy cluster, in which a node restarts, an election takes a majority away for a scrape,
  # and a repair ends within the hour.
  - name: quiet
    interval: 1m
    input_series:
      - {series: 'up{job="firn", instance="node1"}', values: "1x60 0 1x120"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="0.5"}', values: "0+600x180"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="1"}', values: "0+601x180"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="+Inf"}', values: "0+601x180"}
      - {series: 'firn_attach_connections{volume="v"}', values: "4x60 0 4x120"}
      - {series: 'firn_coordinator_groups{state="stuck", node="1"}', values: "0x60 3 0x120"}
      - {series: 'firn_coordinator_groups{state="degraded", node="1"}', values: "0x60 3x50 0x120"}
      - {series: 'firn_node_missing_replicas{node="1"}', values: "0x60 1 0x120"}
      - {series: 'firn_disk_state{node="1", disk="d"}', values: "1x60 2x120"}
      - {series: 'firn_disk_corrupt_reads_total{node="1", disk="d"}', values: "7x180"}
      - {series: 'firn_tier_problem{node="1"}', values: "0x60 1 0x120"}
      - {series: 'firn_tier_lost_ranges{node="1"}', values: "0x180"}
      - {series: 'firn_backup_volumes{state="ok", instance="gw1"}', values: "9x180"}
      - {series: 'firn_backup_volumes{state="failed", instance="gw1"}', values: "0x60 1 0x120"}
      - {series: 'firn_backup_volumes{state="overdue", instance="gw1"}', values: "0x180"}
      - {series: 'firn_certificate_expiry_timestamp_seconds{file="n1.pem"}', values: "5184000x180"} # 60 days
      - {series: 'firn_etcd_up{instance="gw1"}', values: "1x60 0 1x120"}
      - {series: 'firn_etcd_alarm{instance="gw1"}', values: "0x180"}
      - {series: 'firn_etcd_member_up{instance="gw1",member="e3"}', values: "1x60 0 0 1x120"}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[3h])', eval_time: 180m, exp_samples: []}

  # Everything is broken. Each alert fires once its time has passed.
  - name: faults
    interval: 1m
    input_series:
      - {series: 'up{job="firn", instance="node1"}', values: "0x180"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="0.5"}', values: "0+97x180"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="1"}', values: "0+100x180"}
      - {series: 'firn_volume_request_seconds_bucket{volume="v", operation="write", le="+Inf"}', values: "0+100x180"}
      - {series: 'firn_attach_connections{volume="v"}', values: "0x180"}
      # The coordinator moves to another node meanwhile.
      - {series: 'firn_coordinator_groups{state="stuck", node="1"}', values: "3x30 stale"}
      - {series: 'firn_coordinator_groups{state="stuck", node="2"}', values: "_x30 3x150"}
      - {series: 'firn_coordinator_groups{state="degraded", node="1"}', values: "3x30 stale"}
      - {series: 'firn_coordinator_groups{state="degraded", node="2"}', values: "_x30 3x150"}
      - {series: 'firn_node_missing_replicas{node="1"}', values: "2x180"}
      - {series: 'firn_disk_state{node="1", disk="slow"}', values: "3x180"}
      - {series: 'firn_disk_state{node="1", disk="full"}', values: "4x180"}
      - {series: 'firn_disk_state{node="1", disk="failed"}', values: "5x180"}
      - {series: 'firn_disk_corrupt_reads_total{node="1", disk="d"}', values: "0+1x180"}
      - {series: 'firn_tier_problem{node="1"}', values: "1x180"}
      - {series: 'firn_tier_lost_ranges{node="1"}', values: "1x180"}
      # Every gateway reports the same backups.
      - {series: 'firn_backup_volumes{state="failed", instance="gw1"}', values: "2x180"}
      - {series: 'firn_backup_volumes{state="failed", instance="gw2"}', values: "2x180"}
      - {series: 'firn_backup_volumes{state="overdue", instance="gw1"}', values: "1x180"}
      - {series: 'firn_certificate_expiry_timestamp_seconds{file="n1.pem"}', values: "2505600x180"} # 29 days
      - {series: 'firn_etcd_up{instance="gw1"}', values: "0x180"}
      - {series: 'firn_etcd_alarm{instance="gw1"}', values: "1x180"}
      - {series: 'firn_etcd_member_up{instance="gw1",member="e3"}', values: "0x180"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="FirnColdDataLost"}', value: 1}
          - {labels: '{alertname="FirnDeviceWaits"}', value: 1}
          - {labels: '{alertname="FirnDiskFailed"}', value: 1}
          - {labels: '{alertname="FirnDiskFull"}', value: 1}
          - {labels: '{alertname="FirnDiskRots"}', value: 1}
          - {labels: '{alertname="FirnDown"}', value: 1}
          - {labels: '{alertname="FirnEtcdDown"}', value: 1}
          - {labels: '{alertname="FirnGroupsWithoutMajority"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 62m
        exp_samples:
          - {labels: '{alertname="FirnBackupFailed"}', value: 1}
          - {labels: '{alertname="FirnBackupOverdue"}', value: 1}
          - {labels: '{alertname="FirnCertificateExpires"}', value: 1}
          - {labels: '{alertname="FirnColdDataLost"}', value: 1}
          - {labels: '{alertname="FirnDeviceWaits"}', value: 1}
          - {labels: '{alertname="FirnDiskFailed"}', value: 1}
          - {labels: '{alertname="FirnDiskFilling"}', value: 1}
          - {labels: '{alertname="FirnDiskFull"}', value: 1}
          - {labels: '{alertname="FirnDiskRots"}', value: 1}
          - {labels: '{alertname="FirnDown"}', value: 1}
          - {labels: '{alertname="FirnEtcdDown"}', value: 1}
          - {labels: '{alertname="FirnEtcdFilling"}', value: 1}
          - {labels: '{alertname="FirnEtcdMemberDown"}', value: 1}
          - {labels: '{alertname="FirnGroupsDegraded"}', value: 1}
          - {labels: '{alertname="FirnGroupsWithoutMajority"}', value: 1}
          - {labels: '{alertname="FirnObjectStoreDown"}', value: 1}
          - {labels: '{alertname="FirnReplicasMissing"}', value: 1}
          - {labels: '{alertname="FirnSlowVolume"}', value: 1}

  - name: nothing is scraped
    interval: 1m
    input_series:
      - {series: 'up{job="other"}', values: "1x10"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FirnNotScraped"}', value: 1}
