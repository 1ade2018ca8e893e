package api

// Role returns leader, voter or learner.
func (m *EtcdMember) Role() string {
	switch {
	case m.Leader:
		return "leader"
	case m.Learner:
		return "learner"
	}
	return "voter"
}
