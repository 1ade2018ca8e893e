package scsi

import (
	"context"
	"sync"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
)

// fakePaths puts a unit into port group 1, beside group 2.
type fakePaths struct {
	mu        sync.Mutex
	state     AccessState
	refuse    error
	deaf      error // the error for ReservationsChanged to return
	activated int
	entered   int
	notified  int
}

func (f *fakePaths) State() AccessState {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.state
}

func (f *fakePaths) Groups() []PortGroup {
	other := AccessOptimized
	if f.State() == AccessOptimized {
		other = AccessStandby
	}
	return []PortGroup{{1, f.State()}, {2, other}}
}

func (f *fakePaths) Enter(context.Context) (func(), error) {
	f.entered++
	if f.State() == AccessOptimized {
		return func() {}, nil
	}
	return nil, block.Errorf(block.Fenced, "standby")
}

func (f *fakePaths) Activate(context.Context, *Nexus) error {
	f.activated++
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.refuse == nil {
		f.state = AccessOptimized
	}
	return f.refuse
}

func (f *fakePaths) ReservationsChanged(context.Context) error { f.notified++; return f.deaf }

func pathUnit(t testing.TB) (*Unit, *fakePaths, *MemoryStore) {
	t.Helper()
	p, store := &fakePaths{state: AccessStandby}, &MemoryStore{}
	u, err := NewUnit(t.Context(), Config{Device: blocktest.New(blocktest.Options{Bytes: testBytes,
		Name: "vol", ID: block.VolumeID{1, 2, 3}}), Paths: p, Store: store})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(u.Close)
	return u, p, store
}

// otherGateway returns the unit u as a standby gateway sees it, with a host that has registered key
// 2.
func otherGateway(t *testing.T, u *Unit, store Store) (*Unit, *fakePaths, *Nexus) {
	t.Helper()
	p := &fakePaths{state: AccessStandby}
	other, err := NewUnit(t.Context(), Config{Device: u.dev, Paths: p, Store: store})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(other.Close)
	n := nexus(other, "b")
	n.Port, n.Group, n.Tag = 2, 2, 2
	expect(t, "register there", persist(other, n, prRegister, 0, 0, 2), Good, 0, 0)
	return other, p, n
}

func allocating(op, action byte, at int, n byte, length int) []byte {
	c := make([]byte, length)
	c[0], c[1], c[at] = op, action, n
	return c
}

func setGroups(descriptors ...byte) ([]byte, []byte) {
	list := append(make([]byte, 4), descriptors...)
	return allocating(opMaintenanceOut, actSetGroups, 9, byte(len(list)), 12), list
}

// TestStandby checks that a standby port answers commands that change nothing, and refuses those
// that touch the medium. TEST UNIT READY must fail at once, without waiting.
func TestStandby(t *testing.T) {
	t.Parallel()
	u, p, _ := pathUnit(t)
	n := nexus(u, "a")
	for name, cdb := range map[string][]byte{
		"INQUIRY": allocating(opInquiry, 0, 4, 96, 6), "VPD 83": {opInquiry, 1, vpdIdentity, 0, 255, 0},
		"REPORT LUNS": allocating(opReportLUNs, 0, 9, 64, 12), "REQUEST SENSE": allocating(opRequestSense, 0, 4, 32, 6),
		"MODE SENSE": {opModeSense6, 0, 0x3f, 0, 255, 0}, "READ CAPACITY (10)": make10(opReadCapacity10),
		"READ CAPACITY (16)":        allocating(opServiceIn16, actReadCapacity16, 13, 32, 16),
		"PERSISTENT RESERVE IN":     allocating(opPersistentIn, prReadKeys, 8, 64, 10),
		"REPORT TARGET PORT GROUPS": allocating(opMaintenanceIn, actReportGroups, 9, 64, 12),
	} {
		expect(t, name, do(u, n, cdb, nil), Good, 0, 0)
	}
	expect(t, "TEST UNIT READY", do(u, n, make([]byte, 6), nil), CheckCondition, keyNotReady, ascStandby)
	if p.entered != 0 {
		t.Error("a command that only looks asked for the volume")
	}
	for _, cdb := range [][]byte{cdb10(opRead10, 0, 1), cdb10(opSyncCache10, 0, 0), make10(opUnmap)} {
		expect(t, "medium", do(u, n, cdb, nil), CheckCondition, keyNotReady, ascStandby)
	}
	expect(t, "WRITE", do(u, n, cdb10(opWrite10, 0, 1), make([]byte, 512)), CheckCondition, keyNotReady, ascStandby)
	if p.entered != 4 || p.activated != 0 {
		t.Errorf("%d commands asked for the volume, %d took it", p.entered, p.activated)
	}
	p.state = AccessTransition
	expect(t, "in transition", do(u, n, make([]byte, 6), nil), CheckCondition, keyNotReady, ascTransition)
}

func TestPortGroups(t *testing.T) {
	t.Parallel()
	u, p, _ := pathUnit(t)
	n := nexus(u, "a")
	r := do(u, n, allocating(opMaintenanceIn, actReportGroups, 9, 64, 12), nil)
	want := []byte{0, 0, 0, 24, 2, supportedStates, 0, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0, supportedStates, 0, 2, 0, 0, 0, 1,
		0, 0, 0, 2}
	if string(r.In) != string(want) {
		t.Errorf("groups % x, want % x", r.In, want)
	}
	if r = do(u, n, allocating(opInquiry, 0, 4, 96, 6), nil); r.In[5]&0x30 != 0x30 {
		t.Errorf("TPGS %#x", r.In[5])
	}
	for name, d := range map[string][]byte{
		"an unknown group": {0, 0, 0, 9}, "no active group": {2, 0, 0, 2}, "unavailable": {3, 0, 0, 1},
	} {
		cdb, list := setGroups(d...)
		expect(t, name, do(u, n, cdb, list), CheckCondition, keyIllegal, ascInvalidFieldList)
	}
	cdb, list := setGroups(0, 0, 0, 1)
	expect(t, "a list that is cut", do(u, n, cdb, list[:6]), CheckCondition, keyIllegal, ascParameterListLength)
	p.refuse = block.Errorf(block.Busy, "it is in use")
	expect(t, "refused", do(u, n, cdb, list), CheckCondition, keyHardware, ascSetPortGroupsFailed)
	p.refuse = nil
	cdb, list = setGroups(0, 0, 0, 1, 2, 0, 0, 2)
	expect(t, "this group, the other standby", do(u, n, cdb, list), Good, 0, 0)
	if p.activated != 2 {
		t.Errorf("activated %d times", p.activated)
	}
	expect(t, "READ", do(u, n, cdb10(opRead10, 0, 1), nil), Good, 0, 0)
}

// TestLostAndGained checks that a nexus that existed when the unit was lost cannot touch the medium
// after the unit has come back, unless that nexus ordered it back.
func TestLostAndGained(t *testing.T) {
	t.Parallel()
	u, p, _ := pathUnit(t)
	p.state = AccessOptimized
	old, by := nexus(u, "old"), nexus(u, "by")
	p.state = AccessStandby
	u.Lost()
	for _, n := range []*Nexus{old, by} {
		expect(t, "told", do(u, n, make([]byte, 6), nil), CheckCondition, keyAttention, attentionAccessState)
	}
	fresh := nexus(u, "fresh")
	p.state = AccessOptimized
	if stale := u.Gained(by); len(stale) != 1 || stale[0] != old {
		t.Errorf("stale: %v", stale)
	}
	expect(t, "told again", do(u, fresh, make([]byte, 6), nil), CheckCondition, keyAttention, attentionAccessState)
	expect(t, "the one that was there before is told", do(u, old, make([]byte, 6), nil), CheckCondition, keyAttention,
		attentionAccessState)
	expect(t, "a late write", do(u, old, cdb10(opWrite10, 0, 1), make([]byte, 512)), CheckCondition, keyNotReady,
		ascStandby)
	for _, n := range []*Nexus{by, fresh} {
		expect(t, "write", do(u, n, cdb10(opWrite10, 0, 1), make([]byte, 512)), Good, 0, 0)
	}
}

// TestReloadReservations checks that this gateway applies another one's changes and informs its
// nexuses.
func TestReloadReservations(t *testing.T) {
	t.Parallel()
	u, p, store := pathUnit(t)
	p.state = AccessOptimized
	n := nexus(u, "a")
	expect(t, "register", persist(u, n, prRegister, 0, 0, 1), Good, 0, 0)
	expect(t, "reserve", persist(u, n, prReserve, typeWriteExclusiveRegs, 1, 0), Good, 0, 0)

	other, q, m := otherGateway(t, u, store)
	expect(t, "preempt there", persist(other, m, prPreempt, typeWriteExclusiveRegs, 2, 1), Good, 0, 0)
	if q.notified != 3 { // including the existing ones
		t.Errorf("the owner was told %d times", q.notified)
	}
	if err := u.ReloadReservations(t.Context(), nil); err != nil {
		t.Fatal(err)
	}
	expect(t, "told", do(u, n, make([]byte, 6), nil), CheckCondition, keyAttention, attentionPreempted)
	expect(t, "write", do(u, n, cdb10(opWrite10, 0, 1), make([]byte, 512)), ReservationConflict, 0, 0)
}

// TestOrderedPastAReservationOfBefore checks an initiator that has lost its path to the active
// gateway, and activates the unit at a standby one. That gateway still knows a reservation that has
// since ended, which must not keep the initiator out.
func TestOrderedPastAReservationOfBefore(t *testing.T) {
	t.Parallel()
	u, p, store := pathUnit(t)
	p.state = AccessOptimized
	n, another := nexus(u, "a"), nexus(u, "c")
	expect(t, "register", persist(u, n, prRegister, 0, 0, 1), Good, 0, 0)
	expect(t, "reserve", persist(u, n, prReserve, typeExclusive, 1, 0), Good, 0, 0)
	other, _, m := otherGateway(t, u, store)
	cdb, list := setGroups(0, 0, 0, 2)
	expect(t, "ordered while it is reserved", do(other, m, cdb, list), ReservationConflict, 0, 0)
	expect(t, "clear", persist(u, n, prClear, 0, 1, 0), Good, 0, 0)
	expect(t, "ordered there", do(other, m, cdb, list), Good, 0, 0)

	reserve := make([]byte, 6)
	reserve[0] = opReserve6
	expect(t, "RESERVE", do(u, n, reserve, nil), Good, 0, 0)
	p.state = AccessStandby
	u.Lost()
	do(u, another, make([]byte, 6), nil)
	cdb, list = setGroups(0, 0, 0, 1)
	expect(t, "ordered back", do(u, another, cdb, list), Good, 0, 0)
}

// TestNobodyIsToldOfReservationsThatDoNotHold checks that a standby gateway neither reports nor
// applies a change of the reservations before the active group has read it.
func TestNobodyIsToldOfReservationsThatDoNotHold(t *testing.T) {
	t.Parallel()
	u, p, store := pathUnit(t)
	p.state = AccessOptimized
	n := nexus(u, "a")
	expect(t, "register", persist(u, n, prRegister, 0, 0, 1), Good, 0, 0)
	expect(t, "reserve", persist(u, n, prReserve, typeWriteExclusiveRegs, 1, 0), Good, 0, 0)

	other, q, m := otherGateway(t, u, store)
	q.deaf = block.Errorf(block.Unavailable, "no answer")
	for range 2 {
		expect(t, "preempt there", persist(other, m, prPreemptAbort, typeWriteExclusiveRegs, 2, 1), Busy, 0, 0)
		expect(t, "read keys there", do(other, m, allocating(opPersistentIn, prReadKeys, 8, 64, 10), nil), Busy, 0, 0)
	}
	expect(t, "a write of the one that is not fenced yet", do(u, n, cdb10(opWrite10, 0, 1), make([]byte, 512)), Good, 0,
		0)
	q.deaf = nil
	expect(t, "preempt there, done already", persist(other, m, prPreemptAbort, typeWriteExclusiveRegs, 2, 1),
		ReservationConflict, 0, 0)
	expect(t, "read keys there", do(other, m, allocating(opPersistentIn, prReadKeys, 8, 64, 10), nil), Good, 0, 0)
}

// TestPreemptedThereWhileAnotherChangesThem checks a host that is preempted through a standby
// gateway just when a command changes the reservations through the active one. That command comes
// too late and reads the new reservations. The tasks of the preempted host must still end before
// the host that preempted it gets GOOD.
func TestPreemptedThereWhileAnotherChangesThem(t *testing.T) {
	t.Parallel()
	for name, asks := range map[string]string{"a third one": "c", "the preempted one": "a"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			u, p, store := pathUnit(t)
			p.state = AccessOptimized
			nodes := map[string]*Nexus{"a": nexus(u, "a"), "c": nexus(u, "c")}
			ended := make(chan bool, 8)
			u.Abort = func(by *Nexus, match func(*Nexus) bool) {
				if by != nodes["a"] && match(nodes["a"]) {
					ended <- true
				}
			}
			expect(t, "register", persist(u, nodes["a"], prRegister, 0, 0, 1), Good, 0, 0)
			expect(t, "reserve", persist(u, nodes["a"], prReserve, typeWriteExclusiveRegs, 1, 0), Good, 0, 0)

			other, _, m := otherGateway(t, u, store)
			expect(t, "preempt there", persist(other, m, prPreemptAbort, typeWriteExclusiveRegs, 2, 1), Good, 0, 0)

			persist(u, nodes[asks], prRegisterIgnore, 0, 0, 3)
			if err := u.ReloadReservations(t.Context(), nil); err != nil { // the other gateway asks for this
				t.Fatal(err)
			}
			select {
			case <-ended:
			default:
				t.Error("what the preempted node has under way was not ended")
			}
			expect(t, "told", do(u, nodes["a"], make([]byte, 6), nil), CheckCondition, keyAttention, attentionPreempted)
		})
	}
}
