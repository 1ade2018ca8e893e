# The routes of the REST API. `make proto` turns them into web/rest/routes.
# A field that is not in the path goes into the body, or into the query if the route has no body.
# Only a call without side effects may be a GET. Calls between gateways have no route.
type: google.api.Service
config_version: 3
http:
  rules:
  # Volumes.
  - {selector: firn.admin.v1.Admin.ListVolumes, get: "/v1/volumes"}
  - {selector: firn.admin.v1.Admin.CreateVolume, post: "/v1/volumes", body: "*"}
  - {selector: firn.admin.v1.Admin.ShowVolume, get: "/v1/volumes/{name}"}
  - {selector: firn.admin.v1.Admin.SetVolume, patch: "/v1/volumes/{name}", body: "*"}
  - {selector: firn.admin.v1.TrashAdmin.Remove, delete: "/v1/volumes/{name}"}
  - {selector: firn.admin.v1.Admin.PlanVolume, get: "/v1/volumes/{name}/plan"}
  - {selector: firn.admin.v1.Admin.ResizeVolume, post: "/v1/volumes/{name}/resize", body: "*"}
  - {selector: firn.admin.v1.Admin.RenameVolume, post: "/v1/volumes/{name}/rename", body: "*"}
  - {selector: firn.admin.v1.Admin.RemoveVolume, post: "/v1/volumes/{name}/destroy", body: "*"}
  - {selector: firn.admin.v1.Admin.DetachVolume, post: "/v1/volumes/{name}/detach", body: "*"}
  - {selector: firn.admin.v1.Admin.ReleaseVolume, post: "/v1/volumes/{name}/release", body: "*"}
  - {selector: firn.admin.v1.Admin.AdmitHost, post: "/v1/volumes/{name}/admit", body: "*"}
  - {selector: firn.admin.v1.Hosts.Publish, post: "/v1/volumes/{volume}/publish", body: "*"}
  - {selector: firn.admin.v1.Hosts.Unpublish, post: "/v1/volumes/{volume}/unpublish", body: "*"}

  # Views, for programs that ask every few seconds.
  - {selector: firn.admin.v1.Views.Summary, get: "/v1/summary"}
  - {selector: firn.admin.v1.Views.FindVolumes, get: "/v1/search/volumes"}
  - {selector: firn.admin.v1.Views.InspectVolume, get: "/v1/volumes/{name}/details"}
  - {selector: firn.admin.v1.Views.MapVolume, get: "/v1/volumes/{name}/map"}
  - {selector: firn.admin.v1.Views.ListVolumeBackups, get: "/v1/volumes/{name}/backups"}

  # The trash.
  - {selector: firn.admin.v1.TrashAdmin.List, get: "/v1/trash"}
  - {selector: firn.admin.v1.TrashAdmin.Restore, post: "/v1/trash/{name}/restore", body: "*"}
  - {selector: firn.admin.v1.TrashAdmin.Empty, post: "/v1/trash/empty", body: "*"}

  # Snapshots and clones. A snapshot's name is VOLUME@SNAPSHOT.
  - {selector: firn.snapshot.v1.Snapshots.ListSnapshots, get: "/v1/snapshots"}
  - {selector: firn.snapshot.v1.Snapshots.CreateSnapshot, post: "/v1/snapshots", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.CreateSnapshots, post: "/v1/snapshot-sets", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.RemoveSnapshots, post: "/v1/snapshots/remove", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.CloneSnapshot, post: "/v1/snapshots/{name}/clone", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.DiffSnapshots, get: "/v1/snapshots/{newer}/diff"}
  - {selector: firn.snapshot.v1.Snapshots.MakeTemplate, post: "/v1/volumes/{volume}/template", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.SetSchedule, put: "/v1/volumes/{volume}/schedule", body: "*"}

  # What a change would delete.
  - {selector: firn.admin.v1.Previews.RemoveSnapshots, get: "/v1/previews/remove-snapshots"}
  - {selector: firn.admin.v1.Previews.SetSchedule, get: "/v1/previews/set-schedule"}
  - {selector: firn.admin.v1.Previews.EmptyTrash, get: "/v1/previews/empty-trash"}
  - {selector: firn.admin.v1.Previews.RemoveDisk, get: "/v1/previews/remove-disk"}

  # Jobs.
  - {selector: firn.admin.v1.Jobs.ListJobs, get: "/v1/jobs"}
  - {selector: firn.admin.v1.Jobs.StartJob, post: "/v1/jobs", body: "*"}
  - {selector: firn.admin.v1.Jobs.GetJob, get: "/v1/jobs/{id}"}
  - {selector: firn.admin.v1.Jobs.CancelJob, post: "/v1/jobs/{id}/cancel", body: "*"}
  - {selector: firn.admin.v1.Jobs.ReportJob, put: "/v1/jobs/{id}", body: "*"}

  # Single steps of the work that jobs do.
  - {selector: firn.snapshot.v1.Snapshots.RevertVolume, post: "/v1/steps/revert", body: "*"}
  - {selector: firn.snapshot.v1.Snapshots.FlattenVolume, post: "/v1/steps/flatten", body: "*"}
  - {selector: firn.admin.v1.Admin.Recall, post: "/v1/steps/recall", body: "*"}
  - {selector: firn.admin.v1.Admin.WarmCache, post: "/v1/steps/warm", body: "*"}

  # Backups, their policies and their stores.
  - {selector: firn.backup.v1.Backups.ListBackups, get: "/v1/backups"}
  - {selector: firn.backup.v1.Backups.ReportBackup, post: "/v1/backups/report", body: "*"}
  - {selector: firn.backup.v1.Backups.CorrectBackup, post: "/v1/backups/correct", body: "*"}
  - {selector: firn.backup.v1.Backups.DismissBackups, post: "/v1/backups/dismiss", body: "*"}
  - {selector: firn.backup.v1.Backups.ShowLineage, get: "/v1/backups/lineage/{volume_id}"}
  - {selector: firn.admin.v1.LiveRestores.RestoreLive, post: "/v1/restores", body: "*"}
  - {selector: firn.policy.v1.Policies.SetBackupPolicy, post: "/v1/policies", body: "*"}
  - {selector: firn.policy.v1.Policies.GetDefaultPolicy, get: "/v1/policies/default"}
  - {selector: firn.admin.v1.Stores.ListStores, get: "/v1/stores"}
  - {selector: firn.admin.v1.Stores.AddStore, post: "/v1/stores", body: "*"}
  - {selector: firn.admin.v1.Stores.SetStore, patch: "/v1/stores/{name}", body: "*"}
  - {selector: firn.admin.v1.Stores.RemoveStore, delete: "/v1/stores/{name}"}
  - {selector: firn.admin.v1.Stores.TestStore, post: "/v1/stores/{name}/test", body: "*"}
  - {selector: firn.admin.v1.Stores.DescribeCluster, post: "/v1/cluster/describe", body: "*"}
  - {selector: firn.admin.v1.Stores.RebuildCluster, post: "/v1/cluster/rebuild", body: "*"}

  # Notifications.
  - {selector: firn.admin.v1.Notifications.ListChannels, get: "/v1/channels"}
  - {selector: firn.admin.v1.Notifications.AddChannel, post: "/v1/channels", body: "*"}
  - {selector: firn.admin.v1.Notifications.RemoveChannel, delete: "/v1/channels/{name}"}
  - {selector: firn.admin.v1.Notifications.TestChannel, post: "/v1/channels/{name}/test", body: "*"}

  # Standbys.
  - {selector: firn.admin.v1.Standbys.Follow, post: "/v1/standbys", body: "*"}
  - {selector: firn.admin.v1.Standbys.CatchUp, post: "/v1/standbys/{volume_id}/catch-up", body: "*"}
  - {selector: firn.admin.v1.Standbys.Promote, post: "/v1/standbys/{volume_id}/promote", body: "*"}
  - {selector: firn.admin.v1.Standbys.Demote, post: "/v1/standbys/{volume_id}/demote", body: "*"}
  - {selector: firn.admin.v1.Standbys.ForgetStandbys, post: "/v1/standbys/{volume_id}/forget", body: "*"}

  # Shared files.
  - {selector: firn.files.v1.Files.ShowFileSystem, get: "/v1/file-systems/{volume}"}
  - {selector: firn.files.v1.Files.ReportFileServer, post: "/v1/file-systems/{volume}/report", body: "*"}

  # Cold data and caches.
  - {selector: firn.admin.v1.Admin.Tier, post: "/v1/tier", body: "*"}
  - {selector: firn.admin.v1.Admin.ClaimTier, post: "/v1/tier/claim", body: "*"}
  - {selector: firn.admin.v1.Admin.Cache, get: "/v1/cache"}
  - {selector: firn.admin.v1.Admin.DropCache, post: "/v1/cache/drop", body: "*"}

  # The cluster.
  - {selector: firn.admin.v1.Admin.Status, get: "/v1/status"}
  - {selector: firn.admin.v1.Admin.Health, get: "/v1/health"}
  - {selector: firn.admin.v1.Admin.Activity, get: "/v1/activity"}
  - {selector: firn.admin.v1.Admin.ListGateways, get: "/v1/gateways"}
  - {selector: firn.admin.v1.Admin.RemoveGateway, delete: "/v1/gateways/{gateway}"}
  - {selector: firn.admin.v1.Admin.ListNodes, get: "/v1/nodes"}
  - {selector: firn.admin.v1.Admin.RemoveNode, delete: "/v1/nodes/{node}"}
  - {selector: firn.admin.v1.Admin.RemoveDisk, delete: "/v1/disks/{disk}"}
  - {selector: firn.admin.v1.Admin.Drain, post: "/v1/drains", body: "*"}
  - {selector: firn.admin.v1.Servers.ListServers, get: "/v1/servers"}
  - {selector: firn.admin.v1.Servers.RemoveServer, delete: "/v1/servers/{name}"}
  - {selector: firn.admin.v1.Servers.DrainServer, post: "/v1/servers/{name}/drain", body: "*"}
  - {selector: firn.admin.v1.Servers.CanStop, get: "/v1/servers/{name}/can-stop"}
  - {selector: firn.admin.v1.Servers.Invite, post: "/v1/invitations", body: "*"}
  - {selector: firn.admin.v1.Servers.Join, post: "/v1/cluster/join", body: "*"}
  - {selector: firn.admin.v1.Hosts.RegisterNode, post: "/v1/hosts/{host}/register", body: "*"}
  - {selector: firn.admin.v1.Hosts.ListClients, get: "/v1/clients"}
  - {selector: firn.admin.v1.Scrubs.List, get: "/v1/scrubs"}
  - {selector: firn.admin.v1.Scrubs.Start, post: "/v1/scrubs/start", body: "*"}
  - {selector: firn.admin.v1.Scrubs.Pause, post: "/v1/scrubs/pause", body: "*"}
  - {selector: firn.admin.v1.Scrubs.Resume, post: "/v1/scrubs/resume", body: "*"}
  - {selector: firn.admin.v1.Rescue.Plan, get: "/v1/rescue"}
  - {selector: firn.admin.v1.Rescue.Apply, post: "/v1/rescue", body: "*"}

  # iSCSI.
  - {selector: firn.admin.v1.ISCSIAdmin.ListTargets, get: "/v1/iscsi/targets"}
  - {selector: firn.admin.v1.ISCSIAdmin.CreateTarget, post: "/v1/iscsi/targets", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.ShowTarget, get: "/v1/iscsi/targets/{name}"}
  - {selector: firn.admin.v1.ISCSIAdmin.SetTarget, patch: "/v1/iscsi/targets/{name}", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.RemoveTarget, delete: "/v1/iscsi/targets/{name}"}
  - {selector: firn.admin.v1.ISCSIAdmin.AddLUN, post: "/v1/iscsi/targets/{target}/luns", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.RemoveLUN, delete: "/v1/iscsi/targets/{target}/luns"}
  - {selector: firn.admin.v1.ISCSIAdmin.AddRule, post: "/v1/iscsi/targets/{target}/rules", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.RemoveRule, post: "/v1/iscsi/targets/{target}/rules/remove", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.ListAccounts, get: "/v1/iscsi/accounts"}
  - {selector: firn.admin.v1.ISCSIAdmin.CreateAccount, post: "/v1/iscsi/accounts", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.RemoveAccount, delete: "/v1/iscsi/accounts/{name}"}
  - {selector: firn.admin.v1.ISCSIAdmin.SetSecret, put: "/v1/iscsi/accounts/{name}/secret", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.AssignAccount, post: "/v1/iscsi/accounts/{name}/assign", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.ListSessions, get: "/v1/iscsi/sessions"}
  - {selector: firn.admin.v1.ISCSIAdmin.CloseSession, post: "/v1/iscsi/sessions/close", body: "*"}
  - {selector: firn.admin.v1.ISCSIAdmin.InheritAccess, post: "/v1/iscsi/inherit-access", body: "*"}

  # Access, quotas and the audit log.
  - {selector: firn.admin.v1.Access.ListAccess, get: "/v1/access"}
  - {selector: firn.admin.v1.Access.SetMode, put: "/v1/access/mode", body: "*"}
  - {selector: firn.admin.v1.Access.CheckAccess, get: "/v1/access/check"}
  - {selector: firn.admin.v1.Access.Revoke, post: "/v1/access/revoke", body: "*"}
  - {selector: firn.admin.v1.Access.Grant, post: "/v1/grants", body: "*"}
  - {selector: firn.admin.v1.Access.RemoveGrant, post: "/v1/grants/remove", body: "*"}
  - {selector: firn.admin.v1.Access.CreateToken, post: "/v1/tokens", body: "*"}
  - {selector: firn.admin.v1.Access.RemoveToken, delete: "/v1/tokens/{name}"}
  - {selector: firn.admin.v1.Access.WhoAmI, get: "/v1/whoami"}
  - {selector: firn.admin.v1.Access.CreateSignInLink, post: "/v1/access/sign-in-links", body: "*"}
  - {selector: firn.admin.v1.Access.SignOutAll, post: "/v1/access/sign-out-all", body: "*"}
  - {selector: firn.admin.v1.Quotas.ListQuotas, get: "/v1/quotas"}
  - {selector: firn.admin.v1.Quotas.SetQuota, put: "/v1/quotas/{pattern}", body: "*"}
  - {selector: firn.admin.v1.Quotas.RemoveQuota, delete: "/v1/quotas/{pattern}"}
  - {selector: firn.admin.v1.Audit.ListAudit, get: "/v1/audit"}
