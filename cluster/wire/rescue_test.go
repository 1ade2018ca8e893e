package wire

import (
	"bytes"
	"testing"
)

func FuzzSurvey(f *testing.F) {
	f.Add(EncodeSurvey(Survey{Era: 1, Volumes: []SurveyVolume{{Name: "v", Epoch: 1 << 32}},
		Replicas: []SurveyReplica{{Group: 1, Members: []SurveyMember{{Replica: 1, Node: 2, New: true}}}}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		s, err := DecodeSurvey(data)
		if err != nil {
			return
		}
		again, err := DecodeSurvey(EncodeSurvey(s))
		if err != nil || !bytes.Equal(EncodeSurvey(again), EncodeSurvey(s)) {
			t.Fatalf("%+v comes back as %+v: %v", s, again, err)
		}
	})
}
