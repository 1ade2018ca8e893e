package wire

// AppendWorking appends the header of a notice that the node still works on the request with that ID.
func AppendWorking(dst []byte, id uint64) []byte { return appendU64(dst, id) }

// DecodeWorking returns the ID in such a notice. It ignores what later builds may append.
func DecodeWorking(data []byte) (id uint64, ok bool) {
	r := fieldReader{p: data}
	id = r.u64()
	return id, !r.short
}
