package flags

import (
	"path/filepath"
	"testing"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

func TestReadDocumentRejectsCacheFileOfOtherSet(t *testing.T) {
	items, err := eval.ParseDocument([]byte(`{"flags":{"f":{"state":"ENABLED","variants":{"on":true},"defaultVariant":"on"}}}`))
	path := filepath.Join(t.TempDir(), "cache")
	if err != nil || writeCache(path, (*eval.Set)(nil).With(1, items, nil).NamedDocument("shop/default")) != nil {
		t.Fatal("cannot write the file", err)
	}

	for name, want := range map[string]int{"shop/default": 1, "shop/production": 0, "blog/default": 0} {
		if set, err := readDocument(path, name); set.Len(eval.Flag) != want || (err == nil) != (want == 1) {
			t.Errorf("%s: got %d flags and the error %v, want %d", name, set.Len(eval.Flag), err, want)
		}
	}
}
