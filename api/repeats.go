package api

// IdempotencyKey is the HTTP header, and the gRPC metadata, with which a call that creates something can be
// repeated. See docs/reference/rest.md.
const IdempotencyKey = "idempotency-key"

// TakesIdempotencyKey reports whether a method, given by its full name, heeds IdempotencyKey. Answers are stored for
// that, so no method that answers with a secret does.
func TakesIdempotencyKey(method string) bool {
	switch method {
	case Admin_CreateVolume_FullMethodName, Snapshots_CloneSnapshot_FullMethodName,
		Snapshots_CreateSnapshot_FullMethodName, Snapshots_CreateSnapshots_FullMethodName,
		Jobs_StartJob_FullMethodName, LiveRestores_RestoreLive_FullMethodName, Standbys_Follow_FullMethodName,
		Stores_AddStore_FullMethodName, ISCSIAdmin_CreateTarget_FullMethodName, ISCSIAdmin_AddLUN_FullMethodName,
		ISCSIAdmin_CreateAccount_FullMethodName:
		return true
	}
	return false
}
