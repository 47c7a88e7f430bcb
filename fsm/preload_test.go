package fsm

import (
	"bytes"
	"strings"
	"testing"
)

func TestPreloadCachesRequestedRowsAndKeepsDirtyRows(t *testing.T) {
	tx := &Tx{m: newHarness(t).m, typeID: listType}
	for _, key := range "abcdfgh" {
		tx.Set([]byte{byte(key)}, []byte("stored"))
	}

	tx.PutRow([]byte("b"), sizedRow("changed"))
	tx.DeleteRow([]byte("c"))

	decode := func(b []byte) (Row, error) { return sizedRow(bytes.Clone(b)), nil }
	if err := tx.Preload(strings.Fields("a b c d e g h i"), decode); err != nil {
		t.Fatal(err)
	}
	if tx.Cached([]byte("f")) {
		t.Error("a row that was not requested is cached")
	}

	for key, want := range map[string]string{"a": "stored", "b": "changed", "c": "", "d": "stored", "g": "stored", "h": "stored"} {
		cached := tx.Cached([]byte(key))
		row, err := tx.Row([]byte(key), decode)
		if got, _ := row.(sizedRow); string(got) != want || !cached || err != nil {
			t.Errorf("row %s: got %q, cached %t, error %v; want %q from the cache", key, got, cached, err, want)
		}
	}
}
