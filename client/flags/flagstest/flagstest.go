// Package flagstest provides feature flags without a cluster, for tests of code that evaluates them. Pass [Double].Flags to the code
// under test in place of the set from the client:
//
//	double := flagstest.New(t)
//	double.Set("new-checkout", false)
//	double.SetFor("new-checkout", "ann", true)
//	shop := NewShop(double.Flags)
//
// The set uses the real evaluator, and the next evaluation sees each change. [Double.Load] adds your real rules from a file, and
// [Double.Advance] moves the clock of their rollouts. To test code that writes flags, use a cluster from package holdfasttest.
package flagstest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/internal/detached"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

// Double is a flag set that a test controls. Changes take effect at once. It is safe for concurrent use.
type Double struct {
	// Flags is for the code under test. Expose and Convert do nothing, and its other methods that need a cluster return
	// client.ErrUnavailable.
	Flags *flags.Set

	t     testing.TB
	apply func(*pb.Update) error

	mu          sync.Mutex
	clockOffset time.Duration // shard time minus local time
	loaded      map[eval.Name]*eval.Item
	overrides   map[string]map[string]any // values by flag and targeting key; "" stands for all other targeting keys
}

// New returns an empty set, in which evaluations return their defaults.
func New(t testing.TB) *Double {
	d := &Double{t: t, loaded: make(map[eval.Name]*eval.Item), overrides: make(map[string]map[string]any)}

	feed := &detached.Feed{}
	d.Flags = flags.New(feed).Set(detached.Project, nil)
	d.apply = feed.Apply

	d.change(func() {})
	return d
}

// Load adds the flags and segments of a JSON file in flagd's format. Overrides stay in effect.
func (d *Double) Load(path string) {
	d.t.Helper()
	text, err := os.ReadFile(path)
	d.must(err)

	items, err := eval.ParseDocument(text)
	d.must(err)

	d.change(func() {
		for _, item := range items {
			d.loaded[item.Name] = item
		}
	})
}

// Set overrides a flag with a value: a bool, a string, a number, or anything that encodes as a JSON object.
func (d *Double) Set(key string, value any) {
	d.t.Helper()
	d.SetFor(key, "", value)
}

// SetFor overrides a flag for one targeting key. An override replaces a loaded flag entirely, so other targeting keys get
// the value from Set, or else the application's default.
func (d *Double) SetFor(key, targetingKey string, value any) {
	d.t.Helper()
	d.change(func() {
		if d.overrides[key] == nil {
			d.overrides[key] = make(map[string]any)
		}
		d.overrides[key][targetingKey] = value
	})
}

// Reset removes the overrides of a flag.
func (d *Double) Reset(key string) { d.change(func() { delete(d.overrides, key) }) }

// Advance moves the test double's clock forward. Rollouts and time-based targeting rules read this clock.
func (d *Double) Advance(by time.Duration) { d.change(func() { d.clockOffset += by }) }

// change calls edit and publishes the result as the next revision.
func (d *Double) change(edit func()) {
	d.t.Helper()
	d.mu.Lock()
	defer d.mu.Unlock()

	edit()
	all := maps.Clone(d.loaded)
	for key, values := range d.overrides {
		name := eval.Name{Kind: eval.Flag, Key: key}
		all[name] = d.definition(name, values)
	}

	u := &pb.Update{Snapshot: true, Revision: d.Flags.Revision() + 1, TimeMs: time.Now().Add(d.clockOffset).UnixMilli()}
	for name, item := range all {
		u.Items = append(u.Items, &pb.Item{Kind: string(name.Kind), Key: name.Key, Definition: item.JSON, KilledVariant: item.Killed})
	}

	d.must(d.apply(u))
}

type object = map[string]any

// definition returns a flag that serves the overrides. It reuses the variants of the loaded flag, because the
// prerequisites of other flags refer to their names.
func (d *Double) definition(name eval.Name, values map[string]any) *eval.Item {
	d.t.Helper()
	var loaded struct{ Variants object }
	if item, ok := d.loaded[name]; ok {
		d.must(json.Unmarshal([]byte(item.JSON), &loaded))
	}

	variants := object{}
	flag := object{"state": "ENABLED", "variants": variants, "defaultVariant": nil}
	var branches []any
	for i, targetingKey := range slices.Sorted(maps.Keys(values)) {
		variant := fmt.Sprint("override-", i)
		for _, loadedName := range slices.Sorted(maps.Keys(loaded.Variants)) {
			if bytes.Equal(d.encode(loaded.Variants[loadedName]), d.encode(values[targetingKey])) {
				variant = loadedName
			}
		}

		variants[variant] = values[targetingKey]
		if targetingKey == "" {
			flag["defaultVariant"] = variant
		} else {
			branches = append(branches, object{"===": []any{object{"var": "targetingKey"}, targetingKey}}, variant)
			flag["targeting"] = object{"if": branches}
		}
	}

	item, err := eval.Parse(name, d.encode(flag))
	d.must(err)
	return item
}

func (d *Double) encode(v any) []byte {
	d.t.Helper()
	text, err := json.Marshal(v)
	d.must(err)
	return text
}

func (d *Double) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatalf("flagstest: %v", err)
	}
}
