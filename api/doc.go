// Package api is the generated code of the admin API (admin.proto and the other .proto files),
// which the command line uses to talk to a gateway. It also has constants and calculations that both
// sides use. `make proto` regenerates the code.
package api

//go:generate protoc --go_out=. --go_opt=paths=source_relative --go-grpc_out=. --go-grpc_opt=paths=source_relative access.proto admin.proto audit.proto backup.proto files.proto hosts.proto iscsi.proto job.proto live.proto notify.proto peer.proto policy.proto preview.proto quota.proto rescue.proto scrub.proto servers.proto snapshot.proto standby.proto store.proto trash.proto views.proto
