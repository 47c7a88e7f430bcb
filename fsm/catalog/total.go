package catalog

import (
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// List identifies records that have a total. The zero value is the list of policies.
type List struct {
	ClientsOf uint32 `json:",omitempty"` // number of a policy
	Domains   bool   `json:",omitempty"`
}

// keys returns the range of the list's keys, and the key of its total.
func (l List) keys() (lower, upper, total []byte) {
	switch {
	case l.ClientsOf != 0:
		lower, upper = numbered(prefixClients, l.ClientsOf), numbered(prefixClients, l.ClientsOf+1)
	case l.Domains:
		lower, upper = []byte(prefixDomain), after([]byte(prefixDomain))
	default:
		lower, upper = []byte(prefixPolicy), after([]byte(prefixPolicy))
	}
	return lower, upper, append([]byte(prefixTotal), lower...)
}

// Total returns the number of records in a list. Empty lists and lists from before feature level 2 have no stored total,
// so it counts their keys. r is a view of the catalog's keys.
func Total(r kv.Reader, l List) (n int, stored bool, err error) {
	lower, upper, key := l.keys()
	if n, stored, err = get[int](r, key); stored || err != nil {
		return n, stored, err
	}
	it, err := r.Iter(lower, upper)
	if err != nil {
		return 0, false, fmt.Errorf("read catalog: %w", err)
	}
	defer it.Close()
	for it.Next() {
		n++
	}
	return n, false, it.Err()
}

// addToTotal changes the total of a list. Call it before adding or deleting the records.
func addToTotal(tx *fsm.Tx, l List, delta int) error {
	_, _, key := l.keys()
	if tx.Level() < 2 { // a stored total must stay right even if a later entry has a lower level
		if _, stored, err := get[int](tx, key); !stored {
			return err
		}
	}
	n, _, err := Total(tx, l)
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

// storeTotal stores the total of a list that has not changed since feature level 1.
func storeTotal(tx *fsm.Tx, q *Body[List]) (Body[Nothing], error) {
	return Body[Nothing]{}, addToTotal(tx, q.V, 0)
}
