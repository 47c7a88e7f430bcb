package conformance

import (
	"bytes"
	"os"
	"regexp"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// checkShares sends each request with an idempotency key. The resulting idempotency records must count against the client's
// fair share.
func checkShares(r *run) {
	r.each(r.samples, func(s *sample) {
		r.send(call{sample: s, principal: r.root, key: s.location})
		if n := r.UnownedRecords.Load(); n > 0 {
			r.t.Fatalf("%s: %s leaves %d idempotency records that count against no fair share: execute its commands with serve.CallerOf", s.location, s.op, n)
		}
	})
}

func TestEveryCapIsDocumented(t *testing.T) {
	page, err := os.ReadFile("../../../docs/operations/caps.md")
	if err != nil {
		t.Fatal(err)
	}

	subject{}.withCluster(t, func(r *run) {
		caps := r.Conn.Caps()
		if len(caps) == 0 {
			r.t.Fatal("no type has a cap")
		}

		table, _, _ := bytes.Cut(page, []byte("These limits have metrics of their own"))
		for _, row := range regexp.MustCompile("(?m)^\\| `(\\w+)` ").FindAllSubmatch(table, -1) {
			name := string(row[1])
			isNodeCap := name == "retry_records" || name == "sdk_clients" // they belong to no type
			if !isNodeCap && !slices.ContainsFunc(caps, func(c serve.Cap) bool { return c.Name == name }) {
				r.t.Errorf("no type reports the cap %s of docs/operations/caps.md", name)
			}
		}

		for _, c := range caps {
			if !bytes.Contains(page, []byte("| `"+c.Name+"` |")) {
				r.t.Errorf("docs/operations/caps.md has no row for the cap %s: say who gets which share, and how to free capacity", c.Name)
			}
			if used := c.Used(); used < 0 || used > c.Max/100 {
				r.t.Errorf("a new cluster uses %d of %d of the cap %s", used, c.Max, c.Name)
			}
		}
	})
}
