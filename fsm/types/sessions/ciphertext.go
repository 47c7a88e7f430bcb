package sessions

// StoredProfile returns the encrypted profile in the row of a live session, or nil for other rows.
func StoredProfile(key, value []byte) (UserKey, []byte) {
	if len(key) == 1+KeyBytes && key[0] == prefixSession {
		if r, err := decodeRow(value); err == nil {
			return DecodeKey(key[1:]).User, r.(*row).profile
		}
	}
	return UserKey{}, nil
}

// StoredSaved returns the encrypted data in the row of a saved (web framework) session, or nil for other rows.
func StoredSaved(key, value []byte) (Hash, []byte) {
	if len(key) == 1+len(Hash{}) && key[0] == prefixSaved {
		if r, err := decodeSaved(value); err == nil {
			return Hash(key[1:]), r.(*saved).ciphertext
		}
	}
	return Hash{}, nil
}
