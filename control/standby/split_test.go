package standby

import "testing"

func TestLowerSequenceIsNoProofOfAge(t *testing.T) {
	for _, clockStep := range []int64{0, -3600} {
		w, a, b := pair(t)
		a.backUp(nil)
		w.must(b.catchUp())
		w.lose("volume-")
		w.must(b.promote(Consent{AsIs: true}))
		b.backUp(blocks{4: 9})
		b.watch()
		w.now.Add(clockStep)
		a.backUp(blocks{20: 7})
		w.refused(a.rejoin(false), "both sites were written")
	}
}

// The second site is cut off, and takes a term that the first has had.
func TestGivingWayToAnEqualOrEarlierTerm(t *testing.T) {
	for _, promotedAgain := range []bool{false, true} {
		w, a, b := pair(t)
		w.must(a.demote())
		w.must(a.promote(Consent{}))
		a.backUp(blocks{20: 7})
		w.must(a.demote())
		if promotedAgain {
			w.must(a.promote(Consent{}))
		}
		own := a.content()
		w.must(b.promote(Consent{AsIs: true}))
		b.backUp(blocks{4: 9})
		b.watch()
		w.refused(a.rejoin(false), "--force")
		w.must(a.rejoin(true))
		w.must(a.catchUp())
		a.holds(b.data)
		a.keeps(own)
		w.must(b.demote())
		w.must(a.promote(Consent{}))
	}
}

func TestEmptyStoreAllowsNoSecondPromotion(t *testing.T) {
	w, a, b := pair(t)
	w.must(a.demote())
	w.must(b.promote(Consent{}))
	w.lose("")
	w.refused(a.promote(Consent{}), "may hide a promotion")
}

func TestLastBackupOfDemotedVolumeIsLost(t *testing.T) {
	w, a, b := pair(t)
	last := a.backUp(blocks{20: 7})
	w.must(a.demote())
	w.lose(last.ID.String())
	w.refused(b.promote(Consent{}), "only the demoted volume has all writes")
	w.must(a.promote(Consent{Force: true}))
}

func TestEmptyStoreGetsNoNotes(t *testing.T) {
	w, a, b := pair(t)
	w.must(a.demote())
	w.lose("")
	w.refused(b.catchUp(), "is mounted")
	w.must(a.promote(Consent{Force: true}))
	if a.watch(); len(w.Names()) != 0 {
		t.Fatalf("the store has %v", w.Names())
	}
	a.backUp(blocks{4: 9})
	a.watch()
	w.must(b.catchUp())
	b.holds(a.data)
}
