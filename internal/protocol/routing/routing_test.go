package routing

import "testing"

// The expected slots are the first four hexadecimal digits of the XXH3 hashes.
func TestSlotsNeverChange(t *testing.T) {
	for key, want := range map[string]uint16{"": 0x2d06, "a": 0xe6c6, "abc": 0x78af} {
		if got := Slot(key); got != want {
			t.Errorf("Slot(%q) = %#x, want %#x", key, got, want)
		}
	}
}
