package api

// The codes of a Problem. A code keeps its meaning in all releases, while the texts may change. New codes may be
// added. docs/reference/messages.md says what each one means.
const (
	// Servers.
	ProblemServerDown       = "server_down"
	ProblemServerOldCopy    = "server_old_copy"
	ProblemServerClock      = "server_clock_wrong"
	ProblemRescueUnfinished = "rescue_unfinished"
	ProblemServerTask       = "server_task_failing"
	ProblemServerStuck      = "server_stuck"
	ProblemServerDiskSlow   = "server_disk_slow"
	ProblemServerLinkBroken = "server_link_broken"
	ProblemServerLinkSlow   = "server_link_slow"

	// Nodes and disks.
	ProblemNoNodes                = "no_nodes"
	ProblemNodeDown               = "node_down"
	ProblemEmptyNodeDown          = "empty_node_down"
	ProblemNodeWithoutLease       = "node_without_lease"
	ProblemNodeUnreachable        = "node_unreachable"
	ProblemAllNodesUnreachable    = "all_nodes_unreachable"
	ProblemDiskFailed             = "disk_failed"
	ProblemDiskSlow               = "disk_slow"
	ProblemNodeSlow               = "node_slow"
	ProblemDiskFull               = "disk_full"
	ProblemDiskFilling            = "disk_filling"
	ProblemDiskOvercommitted      = "disk_overcommitted"
	ProblemDiskCopyOnWrite        = "disk_copy_on_write"
	ProblemScrubPaused            = "scrub_paused"
	ProblemDiskCorruption         = "disk_corruption"
	ProblemDiskCorruptionRepaired = "disk_corruption_repaired"

	// Groups and replicas.
	ProblemGroupsWithoutMajority = "groups_without_majority"
	ProblemGroupsDegraded        = "groups_degraded"
	ProblemGroupsWithoutLeader   = "groups_without_leader"
	ProblemGroupsRepairing       = "groups_repairing"
	ProblemZonesTooFew           = "zones_too_few"
	ProblemReplicasLost          = "replicas_lost"
	ProblemReplicasMissing       = "replicas_missing"
	ProblemReplicasHalted        = "replicas_halted"
	ProblemReplicasDiverged      = "replicas_diverged"
	ProblemReplicasRetired       = "replicas_retired"

	// Volumes, snapshots and backups.
	ProblemVolumeTooLarge      = "volume_too_large"
	ProblemVolumeLost          = "volume_lost"
	ProblemVolumeSingleReplica = "volume_single_replica"
	ProblemVolumeLacksReplicas = "volume_lacks_replicas"
	ProblemVolumeLacksNodes    = "volume_lacks_nodes"
	ProblemVolumeNearQuota     = "volume_near_quota"
	ProblemRestoreWaits        = "restore_waits"
	ProblemRestoreReadsWait    = "restore_reads_wait"
	ProblemSnapshotNeedsBackup = "snapshot_needs_backup"
	ProblemRevertUnfinished    = "revert_unfinished"
	ProblemSnapshotOverdue     = "snapshot_overdue"
	ProblemSnapshotsExpended   = "snapshots_expended"
	ProblemBackupOverdue       = "backup_overdue"
	ProblemBackupDamaged       = "backup_damaged"
	ProblemBackupUpkeep        = "backup_upkeep_failed"
	ProblemBackupFailed        = "backup_failed"
	ProblemUndescribed         = "backup_undescribed"
	ProblemBackupLost          = "backup_lost"
	ProblemBackupInFuture      = "backup_in_future"
	ProblemBackupsMore         = "backups_more"

	// Cold data.
	ProblemTierUnusable = "tier_unusable"
	ProblemTierDataLost = "tier_data_lost"
	ProblemTierCopying  = "tier_copying"
	ProblemTierShared   = "tier_shared"
	ProblemTierStalled  = "tier_stalled"

	// Gateways and their clients.
	ProblemGatewayDown                  = "gateway_down"
	ProblemGatewayWithoutLease          = "gateway_without_lease"
	ProblemGatewayAddressShared         = "gateway_address_shared"
	ProblemGatewayIgnoresGrants         = "gateway_ignores_grants"
	ProblemCacheFailed                  = "cache_failed"
	ProblemNBDConnectionsScarce         = "nbd_connections_scarce"
	ProblemISCSISessionsScarce          = "iscsi_sessions_scarce"
	ProblemISCSIInitiatorShared         = "iscsi_initiator_shared"
	ProblemISCSITargetWithoutACL        = "iscsi_target_without_acl"
	ProblemISCSITargetWithoutAccount    = "iscsi_target_without_account"
	ProblemISCSIDiscoveryWithoutAccount = "iscsi_discovery_without_account"
	ProblemFileSystemUnserved           = "file_system_unserved"
	ProblemFileSystemWithoutStandby     = "file_system_without_standby"
	ProblemFileSystemFull               = "file_system_full"

	// Standbys.
	ProblemStandbyBehind   = "standby_behind"
	ProblemStandbyStuck    = "standby_stuck"
	ProblemStandbyPromoted = "standby_promoted"

	// etcd and certificates.
	ProblemEtcdUnavailable     = "etcd_unavailable"
	ProblemEtcdMemberDown      = "etcd_member_down"
	ProblemEtcdLearnerDown     = "etcd_learner_down"
	ProblemEtcdFull            = "etcd_full"
	ProblemEtcdFilling         = "etcd_filling"
	ProblemEtcdCorrupt         = "etcd_corrupt"
	ProblemCatalogDamaged      = "catalog_damaged"
	ProblemEtcdAlarm           = "etcd_alarm"
	ProblemEtcdOutdated        = "etcd_outdated"
	ProblemEtcdSingleEndpoint  = "etcd_single_endpoint"
	ProblemEtcdWithoutTLS      = "etcd_without_tls"
	ProblemTLSAuthorityShared  = "tls_authority_shared"
	ProblemCertificateExpired  = "certificate_expired"
	ProblemCertificateExpiring = "certificate_expiring"
	ProblemCertificateUnusable = "certificate_unusable"

	// Notifications.
	ProblemNotifyFailing = "notify_failing"

	// Others.
	ProblemNotReady = "not_ready"
	ProblemUnknown  = "unknown"
)
