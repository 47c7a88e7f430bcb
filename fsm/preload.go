package fsm

// minPreload is the number of rows from which one iterator is cheaper than single reads.
const minPreload = 4

// Cached reports whether Row can answer from memory. Replicas differ in this, so use it only to decide on Preload.
func (tx *Tx) Cached(key []byte) bool { return tx.m.rows.lookup(tx.full(key)) != nil }

// Preload reads rows into the cache with one iterator, so that Row finds them there. It changes no outcome, and unlike Iter
// it writes no changed rows. The keys must ascend, and have few other keys between them.
func (tx *Tx) Preload(keys []string, decode func([]byte) (Row, error)) error {
	v := View{reader: tx.m.batch, rows: tx.m.rows, typeID: tx.typeID}
	return v.preload(keys, decode, func(key []byte, row Row, size int) { v.rows.add(key, row, size) })
}

// Preload is like Tx.Preload. It does nothing in a view without a cache.
func (v *View) Preload(keys []string, decode func([]byte) (Row, error)) error {
	if v.rows == nil {
		return nil
	}
	return v.preload(keys, decode, v.rows.keep)
}

func (v *View) preload(keys []string, decode func([]byte) (Row, error), add func(key []byte, row Row, size int)) error {
	var missing []string // the store may have older versions of the other rows
	for _, key := range keys {
		if v.key = append(append(v.key[:0], v.typeID), key...); v.rows.lookup(v.key) == nil && !v.rows.absent(v.key) {
			missing = append(missing, string(v.key))
		}
	}

	if len(missing) < minPreload {
		return nil
	}

	it, err := v.reader.Iter([]byte(missing[0]), []byte(missing[len(missing)-1]+"\x00"))
	if err != nil {
		return err
	}
	defer it.Close()

	for it.Next() {
		key := it.Key()
		for missing[0] < string(key) {
			missing = missing[1:]
		}

		if missing[0] != string(key) {
			continue
		}

		value := it.Value()
		if err := it.Err(); err != nil {
			return err
		}

		row, err := decode(value)
		if err != nil {
			return err
		}
		add(key, row, len(value))
	}

	return it.Err()
}
