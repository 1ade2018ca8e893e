package block

// StoreClaim is the record that a process writes to an object store to show that it is using the store.
type StoreClaim struct {
	ID       string `json:"id"` // random
	Node     NodeID `json:"node"`
	Location string `json:"place"` // machine and folder, for operators
}
