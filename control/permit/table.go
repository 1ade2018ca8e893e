package permit

import (
	"firn.io/firn/api"
	"firn.io/firn/internal/authz"
)

// These stand in the table beside the rights.
const (
	anybody  authz.Right = "anybody"   // whoever is neither revoked nor expired
	anyGrant authz.Right = "any grant" // whoever has some role; the answer is narrowed to it
)

// row says who may make a call.
type row struct {
	right authz.Right
	// ask names the volumes of a request, and may choose another right for it. Without ask, the right is needed
	// for the whole cluster.
	ask func(c *check, request any)
	// serversOnly closes the call to tokens and enrolled clients, whatever their role.
	serversOnly bool
	// attaching opens the call to a client that was invited only to attach volumes.
	attaching bool
	// periodic keeps a report out of the audit log.
	periodic bool
	// withoutEtcd says that the call answers while etcd does not. It then omits volumes that need a lookup.
	withoutEtcd bool
}

// table has every call of the API. One that is missing is refused in every mode.
var table = map[string]row{
	// Volumes.
	api.Admin_CreateVolume_FullMethodName:  {right: authz.Manage, ask: on(askCreate)},
	api.Admin_ListVolumes_FullMethodName:   {right: anyGrant},
	api.Admin_ShowVolume_FullMethodName:    {right: authz.See, ask: on(byName)},
	api.Admin_SetVolume_FullMethodName:     {right: authz.Manage, ask: on(byName)},
	api.Admin_PlanVolume_FullMethodName:    {right: authz.Manage, ask: on(byName)},
	api.Admin_ResizeVolume_FullMethodName:  {right: authz.Manage, ask: on(byName)},
	api.Admin_ReleaseVolume_FullMethodName: {right: authz.Manage, ask: on(byName)},
	api.Admin_AdmitHost_FullMethodName:     {right: authz.Manage, ask: on(byName)},
	api.Admin_RenameVolume_FullMethodName:  {right: authz.Manage, ask: on(askRename)},
	api.Admin_DetachVolume_FullMethodName:  {right: authz.Write, ask: on(askDetach)},
	api.Admin_RemoveVolume_FullMethodName:  {right: authz.Administer, ask: on(askDelete)},

	// It reads any backup of a store with the cluster's keys, whoever had the volume.
	api.LiveRestores_RestoreLive_FullMethodName: {right: authz.Administer},

	// Views.
	api.Views_Summary_FullMethodName:           {right: anyGrant, withoutEtcd: true},
	api.Views_FindVolumes_FullMethodName:       {right: anyGrant, withoutEtcd: true},
	api.Views_InspectVolume_FullMethodName:     {right: authz.See, ask: on(byName)},
	api.Views_MapVolume_FullMethodName:         {right: authz.See, ask: on(byName)},
	api.Views_ListVolumeBackups_FullMethodName: {right: authz.See, ask: on(byName)},

	// The trash.
	api.TrashAdmin_Remove_FullMethodName:   {right: authz.Manage, ask: on(byName)},
	api.TrashAdmin_List_FullMethodName:     {right: anyGrant},
	api.TrashAdmin_Restore_FullMethodName:  {right: authz.Manage, ask: on(askRestore)},
	api.TrashAdmin_Empty_FullMethodName:    {right: authz.Administer},
	api.Previews_EmptyTrash_FullMethodName: {right: authz.Administer},

	// Snapshots and clones.
	api.Snapshots_CreateSnapshot_FullMethodName:  {right: authz.Manage, ask: on(askSnapshot)},
	api.Snapshots_CreateSnapshots_FullMethodName: {right: authz.Manage, ask: on(askSnapshots)},
	api.Snapshots_ListSnapshots_FullMethodName:   {right: authz.See, ask: on(askListSnapshots)},
	api.Snapshots_RemoveSnapshots_FullMethodName: {right: authz.Manage, ask: on(askRemoveSnapshots)},
	api.Previews_RemoveSnapshots_FullMethodName:  {right: authz.Manage, ask: on(askRemoveSnapshots)},
	api.Snapshots_CloneSnapshot_FullMethodName:   {right: authz.Manage, ask: on(askClone)},
	api.Snapshots_MakeTemplate_FullMethodName:    {right: authz.Manage, ask: on(byVolume)},
	api.Snapshots_SetSchedule_FullMethodName:     {right: authz.Manage, ask: on(byVolume)},
	api.Previews_SetSchedule_FullMethodName:      {right: authz.Manage, ask: on(byVolume)},
	api.Snapshots_RevertVolume_FullMethodName:    {right: authz.Manage, ask: on(byName)},
	api.Snapshots_FlattenVolume_FullMethodName:   {right: authz.Manage, ask: on(askFlatten)},
	api.Snapshots_DiffSnapshots_FullMethodName:   {right: authz.Read, ask: on(askDiff)},

	// Backups and shared files.
	api.Backups_ListBackups_FullMethodName:    {right: anyGrant},
	api.Backups_ReportBackup_FullMethodName:   {right: authz.BackUp, ask: on(byVolumeID)},
	api.Backups_ShowLineage_FullMethodName:    {right: authz.BackUp, ask: on(byVolumeID)},
	api.Backups_CorrectBackup_FullMethodName:  {right: authz.BackUp, ask: on(askCorrect)},
	api.Backups_DismissBackups_FullMethodName: {right: authz.BackUp, ask: on(askDismiss)},
	api.Files_ReportFileServer_FullMethodName: {right: authz.Write, ask: on(byVolume), periodic: true, attaching: true},
	api.Files_ShowFileSystem_FullMethodName:   {right: authz.See, ask: on(byVolume), attaching: true},

	// A policy spends the keys of a store, and deletes backups there.
	api.Policies_SetBackupPolicy_FullMethodName:  {right: authz.Administer, ask: on(askPolicy)},
	api.Policies_GetDefaultPolicy_FullMethodName: {right: authz.Monitor},

	// Standbys. Follow reads any backup in a store, with the cluster's keys.
	api.Standbys_Follow_FullMethodName:         {right: authz.Administer},
	api.Standbys_CatchUp_FullMethodName:        {right: authz.Manage, ask: on(byVolumeID), periodic: true},
	api.Standbys_Promote_FullMethodName:        {right: authz.Manage, ask: on(byVolumeID)},
	api.Standbys_Demote_FullMethodName:         {right: authz.Manage, ask: on(byVolumeID)},
	api.Standbys_ForgetStandbys_FullMethodName: {right: authz.Manage, ask: on(byVolumeID)},

	// Enrolled clients, and the nodes of Kubernetes.
	api.Hosts_Publish_FullMethodName:      {right: authz.Manage, ask: on(byVolume)},
	api.Hosts_Unpublish_FullMethodName:    {right: authz.Manage, ask: on(byVolume)},
	api.Hosts_RegisterNode_FullMethodName: {right: anybody, periodic: true, attaching: true}, // its handler checks
	api.Hosts_ListClients_FullMethodName:  {right: authz.Administer},

	// Named stores, and the description of the cluster.
	api.Stores_ListStores_FullMethodName:      {right: anyGrant},
	api.Stores_AddStore_FullMethodName:        {right: authz.Administer},
	api.Stores_SetStore_FullMethodName:        {right: authz.Administer},
	api.Stores_TestStore_FullMethodName:       {right: authz.Administer},
	api.Stores_RemoveStore_FullMethodName:     {right: authz.Administer},
	api.Stores_DescribeCluster_FullMethodName: {right: anybody}, // its handler asks the guard
	api.Stores_RebuildCluster_FullMethodName:  {right: authz.Administer},
	api.Stores_ProbeStore_FullMethodName:      {right: authz.Replicate},

	// Notifications. A channel makes gateways connect to any address.
	api.Notifications_ListChannels_FullMethodName:  {right: authz.Monitor},
	api.Notifications_AddChannel_FullMethodName:    {right: authz.Administer},
	api.Notifications_TestChannel_FullMethodName:   {right: authz.Administer},
	api.Notifications_RemoveChannel_FullMethodName: {right: authz.Administer},

	// Cold data and caches.
	api.Admin_Tier_FullMethodName:      {right: authz.Manage, ask: on(askTier)},
	api.Admin_Recall_FullMethodName:    {right: authz.Manage, ask: on(askRecall)},
	api.Admin_ClaimTier_FullMethodName: {right: authz.Administer},
	api.Admin_Cache_FullMethodName:     {right: anyGrant, withoutEtcd: true},
	api.Admin_DropCache_FullMethodName: {right: authz.Write, ask: on(askDropCache)},
	api.Admin_WarmCache_FullMethodName: {right: authz.Write, ask: on(byVolume)},

	// Jobs.
	api.Jobs_StartJob_FullMethodName:  {right: authz.Manage, ask: on(askStartJob)},
	api.Jobs_ListJobs_FullMethodName:  {right: anyGrant},
	api.Jobs_GetJob_FullMethodName:    {right: authz.See, ask: on(askGetJob)},
	api.Jobs_CancelJob_FullMethodName: {right: authz.Manage, ask: on(askCancelJob)},
	api.Jobs_ReportJob_FullMethodName: {right: authz.Manage, ask: on(askReportJob), periodic: true},

	// The cluster.
	api.Admin_ListGateways_FullMethodName:   {right: anybody},
	api.Admin_Status_FullMethodName:         {right: anyGrant, withoutEtcd: true},
	api.Admin_Activity_FullMethodName:       {right: anyGrant, ask: on(askActivity), withoutEtcd: true},
	api.Admin_ListNodes_FullMethodName:      {right: anyGrant},
	api.Admin_Health_FullMethodName:         {right: authz.Monitor},
	api.Scrubs_List_FullMethodName:          {right: authz.Monitor},
	api.Servers_CanStop_FullMethodName:      {right: authz.Monitor},
	api.Servers_ListServers_FullMethodName:  {right: authz.Monitor, ask: on(askListServers)},
	api.Admin_Drain_FullMethodName:          {right: authz.Administer},
	api.Admin_RemoveNode_FullMethodName:     {right: authz.Administer},
	api.Admin_RemoveGateway_FullMethodName:  {right: authz.Administer},
	api.Admin_RemoveDisk_FullMethodName:     {right: authz.Administer},
	api.Previews_RemoveDisk_FullMethodName:  {right: authz.Administer},
	api.Scrubs_Start_FullMethodName:         {right: authz.Administer},
	api.Scrubs_Pause_FullMethodName:         {right: authz.Administer},
	api.Scrubs_Resume_FullMethodName:        {right: authz.Administer},
	api.Rescue_Plan_FullMethodName:          {right: authz.Administer},
	api.Rescue_Apply_FullMethodName:         {right: authz.Administer},
	api.Servers_DrainServer_FullMethodName:  {right: authz.Administer},
	api.Servers_RemoveServer_FullMethodName: {right: authz.Administer},
	api.Servers_Join_FullMethodName:         {right: authz.Administer},
	api.Servers_Invite_FullMethodName:       {right: authz.Administer, serversOnly: true},

	// iSCSI. A target opens its volumes to others, and may have those of several owners.
	api.ISCSIAdmin_ListTargets_FullMethodName:   {right: authz.Monitor},
	api.ISCSIAdmin_ShowTarget_FullMethodName:    {right: authz.Monitor},
	api.ISCSIAdmin_ListAccounts_FullMethodName:  {right: authz.Monitor},
	api.ISCSIAdmin_ListSessions_FullMethodName:  {right: authz.Monitor},
	api.ISCSIAdmin_CreateTarget_FullMethodName:  {right: authz.Administer},
	api.ISCSIAdmin_SetTarget_FullMethodName:     {right: authz.Administer},
	api.ISCSIAdmin_RemoveTarget_FullMethodName:  {right: authz.Administer},
	api.ISCSIAdmin_AddLUN_FullMethodName:        {right: authz.Administer},
	api.ISCSIAdmin_RemoveLUN_FullMethodName:     {right: authz.Administer},
	api.ISCSIAdmin_AddRule_FullMethodName:       {right: authz.Administer},
	api.ISCSIAdmin_RemoveRule_FullMethodName:    {right: authz.Administer},
	api.ISCSIAdmin_CreateAccount_FullMethodName: {right: authz.Administer},
	api.ISCSIAdmin_SetSecret_FullMethodName:     {right: authz.Administer},
	api.ISCSIAdmin_AssignAccount_FullMethodName: {right: authz.Administer},
	api.ISCSIAdmin_RemoveAccount_FullMethodName: {right: authz.Administer},
	api.ISCSIAdmin_CloseSession_FullMethodName:  {right: authz.Administer},
	api.ISCSIAdmin_InheritAccess_FullMethodName: {right: authz.Manage, ask: on(byVolumeID)},

	// Access, quotas and the audit log. The handlers of the calls for anybody ask the guard themselves.
	api.Access_Grant_FullMethodName:       {right: anybody},
	api.Access_RemoveGrant_FullMethodName: {right: anybody},
	api.Access_CheckAccess_FullMethodName: {right: anybody},
	api.Access_WhoAmI_FullMethodName:      {right: anybody},
	api.Quotas_ListQuotas_FullMethodName:  {right: anybody},
	api.Access_ListAccess_FullMethodName:  {right: authz.Administer},
	api.Access_Revoke_FullMethodName:      {right: authz.Administer},
	api.Access_SetMode_FullMethodName:     {right: authz.Administer},
	api.Access_CreateToken_FullMethodName: {right: authz.Administer},
	api.Access_RemoveToken_FullMethodName: {right: authz.Administer},
	api.Quotas_SetQuota_FullMethodName:    {right: authz.Administer},
	api.Quotas_RemoveQuota_FullMethodName: {right: authz.Administer},
	api.Audit_ListAudit_FullMethodName:    {right: authz.Administer},

	// Sessions of the console. A link gives no more than its maker has.
	api.Access_CreateSignInLink_FullMethodName: {right: anyGrant, ask: askSignIn},
	api.Access_SignOutAll_FullMethodName:       {right: authz.Administer},

	// Between gateways.
	api.Admin_EndSession_FullMethodName:         {right: authz.Replicate},
	api.Snapshots_JoinSet_FullMethodName:        {right: authz.Replicate},
	api.Snapshots_CloseSnapshots_FullMethodName: {right: authz.Replicate},
	api.Peer_Release_FullMethodName:             {right: authz.Replicate},
	api.Peer_HandOver_FullMethodName:            {right: authz.Replicate},
	api.Peer_ReservationsChanged_FullMethodName: {right: authz.Replicate},
	api.Peer_Users_FullMethodName:               {right: authz.Replicate},
	api.Audit_FlushAudit_FullMethodName:         {right: authz.Replicate},
}
