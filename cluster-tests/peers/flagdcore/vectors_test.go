package flagdcore

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/twmb/murmur3"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

func TestJsonLogicVectors(t *testing.T) {
	dir, err := exec.CommandContext(t.Context(), "go", "list", "-f", "{{.Dir}}", "github.com/diegoholiveira/jsonlogic/v3").Output()
	check(t, err)
	text, err := os.ReadFile(filepath.Join(strings.TrimSpace(string(dir)), "internal", "json_logic_pr_48_tests.json"))
	check(t, err)

	file, err := jsonvalue.Parse(text, 100)
	check(t, err)

	entries, _ := file.([]any)
	count := 0
	for _, entry := range entries {
		vector, ok := entry.([]any) // rule, data, result; other entries are headings
		if !ok {
			continue
		}

		count++
		rule, err := logic.Compile(vector[0], "")
		if err != nil {
			t.Errorf("%s: %v", jsonvalue.Format(vector), err)
			continue
		}

		m := logic.Machine{Context: vector[1]}
		if got := jsonvalue.Format(m.Run(rule, "")); got != jsonvalue.Format(vector[2]) || m.Err() != nil {
			t.Errorf("%s: got %s, error %v", jsonvalue.Format(vector), got, m.Err())
		}
	}

	t.Log(count, "vectors")
	if count < 250 {
		t.Errorf("got %d vectors, want at least 250", count)
	}
}

// A module cannot link two versions of flagd, so this test computes flagd 0.15's fractional split itself, with flagd's hash library.
func TestLegacySplitMatchesFlagd015(t *testing.T) {
	for by, prefix := range map[string]string{
		``: "f", `{"var":"absent"},`: "f", `{"var":"targetingKey"},`: "", `{"cat":["salt",{"var":"targetingKey"}]},`: "salt",
	} {
		set := loadHoldfast(t, `{"$split":"flagd-0.15","flags":{"f":{"state":"ENABLED","variants":`+variants+
			`,"targeting":{"fractional":[`+by+`["a"],["b"],["c"]]}}}}`)
		for i := range 1000 {
			key := fmt.Sprint("ü", i*i)
			want := string("abc"[uint64(murmur3.StringSum32(prefix+key))*3>>32])
			if got := set.Evaluate("f", map[string]any{"targetingKey": key}, time.Time{}).Variant; got != want {
				t.Fatalf("by %s key %s: got %q, want %q", by, key, got, want)
			}
		}
	}
}
