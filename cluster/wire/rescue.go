package wire

import (
	"encoding/json"

	"firn.io/firn/internal/block"
)

const (
	// MaxSurveyItems bounds each list of a Survey, so that it fits a message.
	MaxSurveyItems = 256
	// maxKeep bounds Request.Keep.
	maxKeep = 64
)

// Survey is one page of a node's answer to ReqReplicas or ReqVolumes. A page that is not full is the last one. It is
// rare, and travels as JSON.
type Survey struct {
	// Era is the newest era that the node has on a disk.
	Era      block.Era       `json:"era"`
	Replicas []SurveyReplica `json:"replicas,omitempty"`
	Volumes  []SurveyVolume  `json:"volumes,omitempty"`
}

// SurveyReplica is a replica that is open, or will be without help from others.
type SurveyReplica struct {
	Group   block.GroupID   `json:"group"`
	Replica block.ReplicaID `json:"replica"`
	// Opening means that the other fields are not known yet.
	Opening bool `json:"opening,omitempty"`
	Leads   bool `json:"leads,omitempty"`
	// Reconciled means that it leads, and that the catalog has all that the group knows (S8).
	Reconciled bool `json:"reconciled,omitempty"`
	// Term and Index identify the last entry of its log.
	Term  uint64 `json:"term"`
	Index uint64 `json:"index"`
	// Conf is the index of the entry that decided on Members.
	Conf    uint64         `json:"conf"`
	Members []SurveyMember `json:"members"`
}

// SurveyMember is a member of a group. Old and New say in which majorities of a joint change it votes. At other
// times, both are set for a voter.
type SurveyMember struct {
	Replica block.ReplicaID `json:"replica"`
	Node    block.NodeID    `json:"node"`
	Old     bool            `json:"old,omitempty"`
	New     bool            `json:"new,omitempty"`
}

// SurveyVolume is what a replica has applied of a volume.
type SurveyVolume struct {
	ID         block.VolumeID        `json:"id"`
	Name       string                `json:"name"`
	Epoch      block.Epoch           `json:"epoch"`
	Generation block.Generation      `json:"gen"`
	Settings   block.SettingsCounter `json:"settings"`
	// Closed means that it had no automatic iSCSI target at its last attachment.
	Closed bool `json:"closed,omitempty"`
}

// EncodeSurvey returns the encoded page.
func EncodeSurvey(s Survey) []byte {
	data, _ := json.Marshal(s) // none of its types can fail
	return data
}

// DecodeSurvey is the inverse of EncodeSurvey. Its errors are of kind Invalid.
func DecodeSurvey(data []byte) (s Survey, err error) {
	if err := json.Unmarshal(data, &s); err != nil {
		return Survey{}, block.Wrap(block.Invalid, err, "survey of a node")
	}
	return s, nil
}
