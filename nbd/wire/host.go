package wire

// Host describes a client's machine. It is the data of OptHost.
type Host struct {
	// Name is the machine's human-readable name.
	Name string
	// Exclusive asks that no other host may use the export while this one does.
	Exclusive bool
	// Tenure is 0 for a new device. Otherwise it is the tenure that the server reported when this device last
	// connected to the export.
	Tenure uint64
}

const hostExclusive = 1

// hostLen is the length of the data of OptHost, without the name.
const hostLen = 4 + 8

// AppendHost appends the data of OptHost. It cuts the name to MaxName.
func AppendHost(dst []byte, h Host) []byte {
	flags := uint32(0)
	if h.Exclusive {
		flags |= hostExclusive
	}
	dst = be.AppendUint32(dst, flags)
	dst = be.AppendUint64(dst, h.Tenure)
	return append(dst, Cut(h.Name)...)
}

// ParseHost parses the data of OptHost. Unknown flags are ignored.
func ParseHost(p []byte) (h Host, err error) {
	if len(p) < hostLen {
		return h, malformed("host of %d bytes", len(p))
	}
	h.Exclusive, h.Tenure = be.Uint32(p)&hostExclusive != 0, be.Uint64(p[4:])
	h.Name, err = checkString(p[hostLen:], "name of a host")
	return h, err
}

// AppendInfoTenure appends the data of a RepInfo of type InfoTenure. others names the other hosts
// that use the export.
func AppendInfoTenure(dst []byte, tenure uint64, others string) []byte {
	dst = be.AppendUint16(dst, uint16(InfoTenure))
	dst = be.AppendUint64(dst, tenure)
	return append(dst, Cut(others)...)
}
