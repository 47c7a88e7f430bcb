package fsm

// minPreload is the minimum number of rows for which one iterator is cheaper than separate point reads.
const minPreload = 4

// Cached reports whether the row under key is in the cache. The result differs between replicas, so use it only to decide
// whether to call Preload.
func (tx *Tx) Cached(key []byte) bool { return tx.m.rows.lookup(tx.fullKey(key)) != nil }

// Preload prefetches rows into the cache with a single iterator, so that Row finds them there. It does not affect any
// outcome and, unlike Iter, does not flush dirty rows. The keys must be in ascending order and should have few other keys
// between them.
func (tx *Tx) Preload(keys []string, decode func([]byte) (Row, error)) error {
	v := View{reader: tx.m.batch, rows: tx.m.rows, typeID: tx.typeID}
	return v.preload(keys, decode, func(key []byte, row Row, size int) { v.rows.add(key, row, size) })
}

// Preload is like Tx.Preload. It does nothing in a view without a cache.
func (v *View) Preload(keys []string, decode func([]byte) (Row, error)) error {
	if v.rows == nil {
		return nil
	}
	return v.preload(keys, decode, v.rows.addIfRoom)
}

func (v *View) preload(keys []string, decode func([]byte) (Row, error), add func(key []byte, row Row, size int)) error {
	// Load only rows that are not cached. The store may have stale versions of the others.
	var missing []string
	for _, key := range keys {
		v.key = append(append(v.key[:0], v.typeID), key...)
		if v.rows.lookup(v.key) == nil && !v.rows.absent(v.key) {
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
