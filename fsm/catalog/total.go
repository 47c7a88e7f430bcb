package catalog

import (
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// List identifies a list of records whose length (its total) is stored in the catalog: the clients of one policy, the Envoy
// domains or, for the zero value, the policies.
type List struct {
	ClientsOf uint32 `json:",omitempty"` // number of a policy
	Domains   bool   `json:",omitempty"`
}

// keys returns the range of the list's keys, and the key of its total.
func (l List) keys() (lower, upper, total []byte) {
	switch {
	case l.ClientsOf != 0:
		lower, upper = numberedKey(prefixClients, l.ClientsOf), numberedKey(prefixClients, l.ClientsOf+1)
	case l.Domains:
		lower, upper = []byte(prefixDomain), prefixEnd([]byte(prefixDomain))
	default:
		lower, upper = []byte(prefixPolicy), prefixEnd([]byte(prefixPolicy))
	}
	return lower, upper, append([]byte(prefixTotal), lower...)
}

// Total returns the number of records in a list. If the list has no stored total, for example because it is empty, it
// counts the keys. r is a view of the catalog's keys.
func Total(r kv.Reader, l List) (int, error) {
	lower, upper, key := l.keys()
	if total, stored, err := get[int](r, key); stored || err != nil {
		return total, err
	}

	return countKeys(r, lower, upper)
}

// countKeys returns the number of keys in [lower, upper).
func countKeys(r kv.Reader, lower, upper []byte) (n int, _ error) {
	it, err := r.Iter(lower, upper)
	if err != nil {
		return 0, fmt.Errorf("read catalog: %w", err)
	}
	defer it.Close()

	for it.Next() {
		n++
	}
	return n, it.Err()
}

// addToTotal adds delta to the total of a list. Call it before adding or deleting the records, because it counts the existing
// keys if no total is stored yet.
func addToTotal(tx *fsm.Tx, l List, delta int) error {
	_, _, key := l.keys()
	if tx.Level() == 0 { // log entries without a feature level only update an existing total; see fsm.Entry.Level
		if _, stored, err := get[int](tx, key); !stored {
			return err
		}
	}

	n, err := Total(tx, l)
	if err != nil {
		return err
	}

	if n += delta; n == 0 {
		tx.Delete(key)
	} else {
		set(tx, key, n)
	}
	return nil
}

// storeTotal stores the total of a list that has none. Only nodes that run commit b01553cd propose this command.
func storeTotal(tx *fsm.Tx, req *Body[List]) (Body[Empty], error) {
	return Body[Empty]{}, addToTotal(tx, req.V, 0)
}
