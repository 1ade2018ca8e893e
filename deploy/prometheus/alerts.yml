# What to be alerted to, for Prometheus 2.42 and later:
#
#   rule_files: [alerts.yml]
#
# The rules expect the scrape job "firn" (docs/reference/metrics.md). "critical": clients wait or fail, or
# data is at risk, now. "warning": somebody should look within a day. `firn health` gives more
# detail about most of them.
groups:
  - name: firn
    rules:
      - alert: FirnDown
        expr: up{job="firn"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: >-
            Start this gateway or node again, and look at its log. Until a node is back, stop no
            other node: its groups lack a replica.

      - alert: FirnNotScraped
        expr: absent(up{job="firn"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus knows no gateway and no node
          description: >-
            No other alert can fire. Check the scrape job "firn" in Prometheus' configuration.

      - alert: FirnSlowVolume
        expr: >-
          histogram_quantile(0.99, sum by (volume, operation, le)
          (rate(firn_volume_request_seconds_bucket{operation=~"read|write|flush"}[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1% of the {{ $labels.operation }} requests to {{ $labels.volume }} take over {{ $value | humanizeDuration }}"
          description: >-
            `firn top` shows which volumes are busy, and `firn health` what is wrong. Look for
            nodes with slow disks. Reads of cold data take as long as the object store does:
            `firn tier recall` brings a volume back to the disks.

      - alert: FirnDeviceWaits
        expr: firn_attach_connections == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.device }} ({{ $labels.volume }}) on {{ $labels.instance }} has no gateway"
          description: >-
            Programs that use it wait, and go on by themselves. Start a gateway, or check the
            network to it: `firn doctor` on that machine says what is wrong.

      - alert: FirnGroupsWithoutMajority
        expr: max without (instance, node) (firn_coordinator_groups{state="stuck"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "I/O waits: groups without a majority: {{ $value }}"
          description: >-
            Bring back the nodes that are down, and the disks that nodes came up without. I/O
            resumes by itself. Wipe no disk: it may have the only copy of acknowledged writes.

      - alert: FirnGroupsDegraded
        expr: max without (instance, node) (firn_coordinator_groups{state="degraded"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Groups that have lacked a replica for an hour: {{ $value }}"
          description: >-
            Stop no other node. `firn status` shows the repairs and their time left. If there are
            none, bring back the node or disk that is away, or give the cluster another one:
            docs/reference/repair.md.

      - alert: FirnReplicasMissing
        expr: firn_node_missing_replicas > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Replicas missing on node {{ $labels.node }}: {{ $value }}"
          description: >-
            Stop no other node. Check the node's --disk and what is mounted there, then start it
            again with the right disks.

      - alert: FirnDiskFailed
        expr: firn_disk_state == 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} has failed, or hangs"
          description: >-
            Its replicas are recreated on other disks that have room. `firn status` says what is
            wrong. Replace the disk: docs/reference/repair.md.

      - alert: FirnDiskFull
        expr: firn_disk_state == 4
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} is full: it refuses new data"
          description: >-
            Trim or delete what is not needed, remove other files from its file system, or give
            the disk more room. `firn health` says why it is full.

      - alert: FirnDiskFilling
        expr: firn_disk_state == 3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.disk }} of node {{ $labels.node }} fills up: writes are slowed"
          description: >-
            New data will soon be refused. Trim or delete what is not needed, give the disk more
            room, or let data that nobody writes move to an object store (--tier).

      - alert: FirnDiskRots
        expr: increase(firn_disk_corrupt_reads_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Blocks on disk {{ $labels.disk }} of node {{ $labels.node }} fail their checksums"
          description: >-
            Other replicas answer, and the blocks are stored again. If it happens again, replace
            the disk.

      - alert: FirnObjectStoreDown
        expr: firn_tier_problem == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.node }} cannot use the object store: reads of cold data may wait"
          description: >-
            `firn health` says why: no answer, a wrong key, no bucket, or nodes with different
            stores. Reads go on by themselves once the store is back.

      - alert: FirnColdDataLost
        expr: firn_tier_lost_ranges > 0
        labels: {severity: critical}
        annotations:
          summary: "The object store has lost data. Ranges that cannot be read: {{ $value }}"
          description: >-
            `firn health` names the volumes and ranges. Put the objects back from a backup of the
            store, or write the ranges again: docs/reference/tier.md.

      - alert: FirnBackupFailed
        expr: max without (instance) (firn_backup_volumes{state="failed"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volumes whose last backup has failed: {{ $value }}"
          description: >-
            `firn health` names the volumes and the reason. Repair that, and repeat the backup:
            docs/reference/backup.md.

      - alert: FirnBackupOverdue
        expr: max without (instance) (firn_backup_volumes{state="overdue"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Volumes whose backup is overdue: {{ $value }}"
          description: >-
            `firn health` names the volumes. Check that the timer runs and reaches a gateway:
            `journalctl -u firn-backup`.

      - alert: FirnCertificateExpires
        expr: firn_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: >-
            Replace the file. Nothing has to be restarted. After its date, connections are refused.

      - alert: FirnEtcdDown
        expr: firn_etcd_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} gets no answer from etcd"
          description: >-
            Attached volumes go on, but none can be attached, and no gateway takes over for
            another one. Start etcd's members, and check the network to them.

      - alert: FirnEtcdMemberDown
        expr: min by (member, addr) (firn_etcd_member_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Member {{ $labels.member }} of etcd is down or cut off"
          description: >-
            Start it or replace it before another one stops: without a majority of etcd, no volume
            can be attached. `firn health` says how.

      - alert: FirnEtcdFilling
        expr: firn_etcd_alarm == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: etcd is close to its quota, or has raised an alarm
          description: >-
            Compact and defragment etcd: when the quota is used up, no volume can be attached.
            `firn health` names the alarm; do what it says before you disarm CORRUPT.
