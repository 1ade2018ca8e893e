// Package meta stores the cluster's metadata: volumes, groups, nodes, gateways, owners and the elected
// coordinator.
//
// The lower layer is Store, a small, ordered key-value store with transactions, leases and watches.
// Etcd implements it for real clusters; this package is the only importer of the etcd client. Mem
// implements it for tests and the simulator. The conformance suite in metatest covers both.
//
// The upper layer is the catalog: typed values (VolumeMeta, GroupMeta, ...) under /firn/v1/, and
// functions that read and change them. Each change is one transaction or a retried compare-and-set.
// These functions block, take a context first, and are meant to run inside a Loop's Do(loop.Meta,
// ...). Most users also need two cores that live on a Loop: Session, a lease that is kept alive,
// and WatchCache, a copy of a prefix that a watch keeps up to date.
//
// Rules for the whole package:
//   - Watches are hints. A decision based on a watch or a list is written by a transaction that
//     compares what was read.
//   - A transaction that failed with Unavailable may have happened. Catalog functions can safely be
//     called again with the same arguments, unless their comments say otherwise.
//   - A lease only decides which gateway may try to write. The epoch decides whether the groups accept
//     the write (F3). A key in the store alone never gives the right to change data.
//   - There is no key per chunk. Little is written periodically: mainly the reports of file servers and
//     running backups, scheduled snapshots, and the countdown of the trash.
//
// Etcd should run with auto-compaction (--auto-compaction-mode=revision
// --auto-compaction-retention=1000), because stock etcd never compacts, and with a quota of up to 8
// GiB. Etcd.Usage feeds the alarm at 60 % of the quota.
package meta

import (
	"context"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/loop"
)

// Revision counts the store's changes. Restoring a backup sets it back.
type Revision int64

// LeaseID names a lease; 0 means none.
type LeaseID int64

// KV is a key and its value. The value must not be modified. For an absent key only Key is set.
type KV struct {
	Key   string
	Value []byte
	// Created is the revision at which the key was created, Modified that of its last change. Both
	// are 0 for an absent key.
	Created, Modified Revision
	// Lease is the lease whose end deletes the key, or 0.
	Lease LeaseID

	sum integrity
}

// Exists reports whether the key existed.
func (kv KV) Exists() bool { return kv.Modified != 0 }

// Limits of one call. Both implementations enforce them.
const (
	// MaxTxnOps bounds each of If, Then and Else in a Txn.
	MaxTxnOps = 128
	// MaxValueBytes bounds one value.
	MaxValueBytes = 1 << 20
)

// Store is an ordered key-value store. Its methods may be called from any goroutine, and all except
// Watch may block. Reads are linearizable: they see every change that was answered before they
// began.
//
// Errors: Unavailable when the store did not answer (a Txn, Grant or Revoke may still have
// happened), Canceled when ctx was cancelled, NotFound for an unknown lease, Invalid for a call
// beyond the limits.
type Store interface {
	// Get returns the key and its value. For an absent key, KV.Exists is false.
	Get(ctx context.Context, key string) (KV, error)
	// List returns all keys that begin with prefix, sorted, as they were at the returned revision.
	// The prefix must not be empty.
	List(ctx context.Context, prefix string) ([]KV, Revision, error)
	// Txn atomically runs t.Then if every condition in t.If holds, and t.Else otherwise. A
	// transaction may change a key only once. NotFound: a Put names a lease that has ended.
	Txn(ctx context.Context, t Txn) (TxnResult, error)
	// Grant creates a lease. Its keys are deleted if it is not kept alive for ttl, which is rounded
	// up to whole seconds. The store may extend it.
	Grant(ctx context.Context, ttl time.Duration) (LeaseID, error)
	// KeepAlive renews the lease for its whole time to live, counted from no earlier than the call.
	// NotFound: the lease has ended.
	KeepAlive(ctx context.Context, id LeaseID) error
	// Revoke ends the lease and deletes its keys. An unknown lease is not an error.
	Revoke(ctx context.Context, id LeaseID) error
	// Watch calls fn on l with each change below prefix. The returned stop must be called on l;
	// after that, fn is not called again. Watch returns at once.
	//
	// The first notice has Resync set, and so does the first one after changes may have been missed
	// (compaction, a cut connection, a restored store). Every change after a resync is reported.
	// Earlier state must be listed again, after the resync has arrived. Notices arrive in revision
	// order. They may repeat what a list has shown, and may be delayed by any amount.
	Watch(l loop.Loop, prefix string, fn func(Notice)) (stop func())
	// Close ends all watches and frees the store's resources. Leases stay.
	Close() error
}

// Notice is one report of a watch.
type Notice struct {
	Resync  bool
	Changes []Change
}

// Change is one changed key.
type Change struct {
	// KV is the key's current state. For a deleted key, Value is empty and Modified is the revision
	// of the deletion.
	KV      KV
	Deleted bool
}

// Txn is a transaction: conditions, and the operations for either outcome.
type Txn struct {
	If         []Cond
	Then, Else []Op
}

// TxnResult is the result of a transaction.
type TxnResult struct {
	// Succeeded reports whether the conditions held.
	Succeeded bool
	// Revision is the store's revision after the transaction.
	Revision Revision
	// Read has one KV for each Read in the branch that ran, in order.
	Read []KV
}

type condKind uint8

const (
	condCreated condKind = iota
	condModified
	condValue
	condPresent
)

// Cond is a condition of a transaction.
type Cond struct {
	kind     condKind
	key      string
	revision Revision
	value    []byte
}

// Absent holds when the key does not exist.
func Absent(key string) Cond { return Cond{kind: condCreated, key: key} }

// Present holds when the key exists.
func Present(key string) Cond { return Cond{kind: condPresent, key: key} }

// CreatedAt holds when the key was created at revision r and has existed since. With r = 0 it holds
// when the key does not exist.
func CreatedAt(key string, r Revision) Cond { return Cond{kind: condCreated, key: key, revision: r} }

// Unchanged holds when the key has not changed since kv was read, or is still absent.
func Unchanged(kv KV) Cond { return Cond{kind: condModified, key: kv.Key, revision: kv.Modified} }

// ValueIs holds when the key exists with exactly this value. After the store was restored from a
// backup, only a value that contains a nonce proves that the key is still the one written before.
// It compares the stored bytes, so it suits only values without a checksum: plain or leased ones.
func ValueIs(key string, value []byte) Cond { return Cond{kind: condValue, key: key, value: value} }

type opKind uint8

const (
	opPut opKind = iota
	opDelete
	opRead
)

// Op is one step of a transaction.
type Op struct {
	kind  opKind
	key   string
	value []byte
	lease LeaseID
}

func (o Op) changes() bool { return o.kind != opRead }

// Put sets the key. If lease is not 0, the key is deleted when the lease ends; if it is 0, the key
// no longer depends on any lease. The store owns value from then on.
func Put(key string, value []byte, lease LeaseID) Op {
	return Op{kind: opPut, key: key, value: value, lease: lease}
}

// Delete removes the key, if it exists.
func Delete(key string) Op { return Op{kind: opDelete, key: key} }

// Read returns the key in TxnResult.Read, as the earlier operations of the transaction left it.
func Read(key string) Op { return Op{kind: opRead, key: key} }

// branch returns the operations to run.
func (t *Txn) branch(succeeded bool) []Op {
	if succeeded {
		return t.Then
	}
	return t.Else
}

var errNoPrefix = block.Errorf(block.Invalid, "list: the prefix is empty")

// check refuses a transaction beyond the limits.
func (t *Txn) check() error {
	if len(t.If) > MaxTxnOps || len(t.Then) > MaxTxnOps || len(t.Else) > MaxTxnOps {
		return block.Errorf(block.Invalid, "a transaction of more than %d conditions or steps", MaxTxnOps)
	}
	for _, ops := range [][]Op{t.Then, t.Else} {
		changed := map[string]bool{}
		for _, op := range ops {
			if op.key == "" || len(op.value) > MaxValueBytes {
				return block.Errorf(block.Invalid, "a transaction with an empty key, or a value of %d bytes for %q",
					len(op.value), op.key)
			}
			if string(op.value) == damagedValue {
				return errDamaged(op.key, wrongSum)
			}
			if op.kind != opRead {
				if changed[op.key] {
					return block.Errorf(block.Invalid, "a transaction changes %q twice", op.key)
				}
				changed[op.key] = true
			}
		}
	}
	return nil
}
